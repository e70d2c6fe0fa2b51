import { useEffect, useErrorBoundary, useLayoutEffect, useRef, useState } from "preact/hooks";
import { missingNodes, session } from "../api/client";
import { can, restoreSession } from "../api/session";
import { match, route } from "../lib/router";
import { ProblemsProvider } from "../parts/Problems";
import { DialogOutlet } from "../ui/dialog";
import { Empty, Notice, Page } from "../ui/layout";
import { Forbidden } from "../ui/Loaded";
import { Toasts } from "../ui/toast";
import { Login } from "./Login";
import { ROUTES } from "./routes";
import { Sidebar } from "./Sidebar";
import { TopBar } from "./TopBar";

export function App() {
  const user = session.use();
  useEffect(() => void restoreSession(), []);
  if (user === undefined) return null;
  return user ? (
    <ProblemsProvider key={user.name}>
      <Shell />
    </ProblemsProvider>
  ) : (
    <Login />
  );
}

function Shell() {
  const location = route.use();
  const main = useRef<HTMLElement>(null);
  const shownPage = useRef(location.page);
  const missing = missingNodes.use();
  const [menuOpen, setMenuOpen] = useState(false);

  useLayoutEffect(() => {
    setMenuOpen(false);
    if (shownPage.current === location.page) return;
    shownPage.current = location.page;
    missingNodes.set(null);
    main.current?.focus({ preventScroll: true });
    scrollTo(0, 0);
  }, [location]);
  useEffect(() => {
    addEventListener("keydown", focusFilter);
    return () => removeEventListener("keydown", focusFilter);
  }, []);

  const skip = (event: Event) => {
    event.preventDefault();
    main.current?.focus();
  };
  return (
    <div class="shell" data-menu-open={menuOpen}>
      <a class="skip" href="#main" onClick={skip}>
        Skip to content
      </a>
      <TopBar menuOpen={menuOpen} toggleMenu={() => setMenuOpen(!menuOpen)} />
      <Sidebar />
      <main id="main" class="stack" ref={main} tabIndex={-1}>
        {missing && (
          <Notice tone="warn">The clients of {missing} are left out: no response.</Notice>
        )}
        <View key={location.page} page={location.page} />
      </main>
      <DialogOutlet />
      <Toasts />
    </div>
  );
}

function View({ page }: { page: string }) {
  const [error] = useErrorBoundary((error) => console.error(error));
  if (error)
    return (
      <Page title="Something went wrong">
        <Notice tone="bad">This page failed to render: {String(error)}</Notice>
      </Page>
    );
  for (const { pattern, tag = "management", view } of ROUTES) {
    const names = match(pattern, page);
    if (names)
      return can(tag) ? (
        view(...names)
      ) : (
        <Page title="Access denied">
          <Forbidden />
        </Page>
      );
  }
  return (
    <Page title="Page not found">
      <Empty title="There is no page at this address" />
    </Page>
  );
}

function focusFilter(event: KeyboardEvent) {
  const isTyping = (event.target as Element).closest("input, textarea, select, dialog");
  const filter = document.querySelector<HTMLElement>("main input[type=search]");
  if (event.key !== "/" || event.ctrlKey || event.metaKey || isTyping || !filter) return;
  event.preventDefault();
  filter.focus();
}
