// The login form of a cluster with authentication.

import { html, useEffect, useRef, useState } from "../vendor/htm-preact.js";
import { change, refresh, share } from "../api.js";
import { Icon } from "../parts.js";

export function Login({ session }) {
  const [error, setError] = useState(session.problem ?? ""); // A logout may have left a login valid.
  const [isSending, setSending] = useState(false);
  const user = useRef(null);
  useEffect(() => user.current.focus(), []);
  const send = async (event) => {
    event.preventDefault();
    const fields = new FormData(event.target);
    setSending(true);
    try {
      share({ session: await change("login", { user: fields.get("user"), password: fields.get("password") }) });
      refresh();
    } catch (failure) {
      setError(failure.status === 401 ? "User or password is wrong." : failure.message);
      setSending(false);
    }
  };
  return html`<main class="login"><form onSubmit=${send}>
    <img src="console/icon.svg" alt="" width="36" height="36" />
    <h1>Log in to ${session.cluster}</h1>
    <p>Member ${session.member}</p>
    <label>User<input name="user" ref=${user} autocomplete="username" autocapitalize="none" spellcheck=${false} required /></label>
    <label>Password<input name="password" type="password" autocomplete="current-password" required /></label>
    <p class="error" role="alert">${error && html`<${Icon} name="warning" />`}${error}</p>
    <button class="main" disabled=${isSending}>Log in</button>
  </form></main>`;
}
