import { html, useState } from "../preact.js";
import { Notice, Problem } from "../widgets/notice.js";

export function Login({ gateway, drafts, onDone }) {
  const [state, setState] = useState({});

  async function submit(event) {
    event.preventDefault();
    const form = new FormData(event.target);

    setState({ isBusy: true });
    try {
      await gateway.logIn(form.get("user"), form.get("password"));
      onDone();
    } catch (error) {
      setState({ error });
    }
  }

  return html`
    <main class="login">
      <form class="card" onSubmit=${submit}>
        <img src="icon.svg" alt="" width="36" height="36" />
        <h1>Log in to Stentor</h1>
        <p class="muted">${gateway.login ? "Your session has ended." : location.host}</p>
        ${
          drafts.isUnsaved &&
          drafts.user &&
          html`<${Notice}>Log in as ${drafts.user} to go on with the unsaved change. Any other login discards it.<//>`
        }
        <label>User<input name="user" autocomplete="username" autocapitalize="off" required autofocus /></label>
        <label>Password<input name="password" type="password" autocomplete="current-password" /></label>
        <${Problem} error=${state.error} />
        <button class="primary" disabled=${state.isBusy}>Log in</button>
      </form>
    </main>
  `;
}
