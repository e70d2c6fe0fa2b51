import { useEffect } from "preact/hooks";
import { logIn } from "../api/session";
import { Input } from "../ui/fields";
import { Form } from "../ui/Form";
import { Logo } from "../ui/Icon";

export function Login() {
  useEffect(() => {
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
    </main>
  );
}
