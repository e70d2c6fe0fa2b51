import { useEffect, useLayoutEffect, useState } from "preact/hooks";
import { loginError, request } from "../api/client";
import type { AuthSettings } from "../api/oauth";
import { logIn } from "../api/session";
import { startSingleSignOn } from "../api/sso";
import { visible } from "../lib/format";
import { Input } from "../ui/fields";
import { Form } from "../ui/Form";
import { Logo } from "../ui/Icon";
import { Notice } from "../ui/layout";

export function Login() {
  // After the first paint, this could take the focus from someone who is entering a password.
  useLayoutEffect(() => {
    document.title = "Log in · Leveret";
    document.querySelector("input")?.focus();
  }, []);
  return (
    <main class="login">
      <Logo />
      <h1>Log in to Leveret</h1>
      <div class="card padded">
        <Form
          submit="Log in"
          onSubmit={(values) => logIn(values.text("username"), values.text("password"))}
        >
          <Input label="Username" name="username" autocomplete="username" required />
          <Input
            label="Password"
            name="password"
            type="password"
            autocomplete="current-password"
            required
          />
        </Form>
      </div>
      <SingleSignOn />
    </main>
  );
}

function SingleSignOn() {
  const [settings, setSettings] = useState<AuthSettings>();
  const error = loginError.use();
  useEffect(() => {
    // The password form reports an unreachable broker.
    request("auth")
      .then((response) => response.json())
      .then(setSettings, () => {});
    return () => loginError.set(undefined);
  }, []);
  const start = (settings: AuthSettings) => {
    loginError.set(undefined);
    return startSingleSignOn(settings);
  };
  if (!settings?.oauth_enabled && !error) return null;
  return (
    <div class="card padded stack">
      {error && <Notice tone="bad">{visible(error)}</Notice>}
      {settings?.oauth_enabled && (
        <Form submit="Use single sign-on" onSubmit={() => start(settings)} />
      )}
    </div>
  );
}
