import "./styles/tokens.css";
import "./styles/parts.css";
import "./styles/frame.css";
import "./styles/object.css";
import { render } from "preact";
import { token } from "./api/client";
import { Frame } from "./frame/frame";
import { signInFromUrl, isSigningIn, SignIn } from "./frame/sign-in";
import { followLinks } from "./location";
import { adoptStyles } from "./ui/adopted";

// Keyed by the token, so that data loaded in one session is never shown in the next.
const Console = () => (isSigningIn.value ? null : token.value ? <Frame key={token.value} /> : <SignIn />);

adoptStyles();
followLinks();
addEventListener("hashchange", () => location.hash.includes("code=") && signInFromUrl());
void signInFromUrl();
render(<Console />, document.getElementById("console")!);
