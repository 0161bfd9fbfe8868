import "./styles/tokens.css";
import "./styles/parts.css";
import { render } from "preact";
import { followLinks, path } from "./location";
import { PAGES } from "./pages";
import { Toasts } from "./ui/toast";

function Console() {
  const page = PAGES.find((each) => each.path === path.value);
  return (
    <main>
      {page && <page.View />}
      <Toasts />
    </main>
  );
}

followLinks();
render(<Console />, document.getElementById("console")!);
