import { DraftKeeper } from "./lib/draft.js";
import { Gateway } from "./lib/gateway.js";
import { html, render } from "./preact.js";
import { App } from "./views/app.js";

// The URL is relative, so that the page also works behind a proxy that adds a path.
const gateway = new Gateway(new URL("../v3/", document.baseURI));

// The token survives a reload, but not the tab.
gateway.login = JSON.parse(sessionStorage.getItem("stentor.login"));
gateway.onLogin = (login) => sessionStorage.setItem("stentor.login", JSON.stringify(login));

// So does an edit. Behind a proxy, the consoles of several clusters may differ only in their paths.
const drafts = new DraftKeeper(sessionStorage, `stentor.draft ${location.pathname}`);

function logOut() {
  drafts.close(drafts.draft);
  sessionStorage.removeItem("stentor.login");
  location.reload();
}

render(html`<${App} gateway=${gateway} drafts=${drafts} onLogOut=${logOut} />`, document.body);
