import "./styles/tokens.css";
import "./styles/parts.css";
import "./styles/frame.css";
import "./styles/object.css";
import { render } from "preact";
import { token } from "./api/client";
import { Frame } from "./frame/frame";
import { arrive, isArriving, SignIn } from "./frame/sign-in";
import { followLinks } from "./location";
import { adoptStyles } from "./ui/adopted";

// Nothing that one session has loaded is shown to the next.
const Console = () => (isArriving.value ? null : token.value ? <Frame key={token.value} /> : <SignIn />);

adoptStyles();
followLinks();
addEventListener("hashchange", () => location.hash.includes("code=") && arrive());
void arrive();
render(<Console />, document.getElementById("console")!);
