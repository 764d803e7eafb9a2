import { Gateway } from "./lib/gateway.js";
import { html, render } from "./preact.js";
import { App } from "./views/app.js";

// The URL is relative, so that the page also works behind a proxy that adds a path.
const gateway = new Gateway(new URL("../v3/", document.baseURI));

// The token survives a reload, but not the tab.
gateway.login = JSON.parse(sessionStorage.getItem("stentor.login"));
gateway.onLogin = (login) => sessionStorage.setItem("stentor.login", JSON.stringify(login));

function logOut() {
  sessionStorage.removeItem("stentor.login");
  location.reload();
}

render(html`<${App} gateway=${gateway} onLogOut=${logOut} />`, document.body);
