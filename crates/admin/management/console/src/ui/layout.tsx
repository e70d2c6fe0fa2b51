import type { ComponentChildren as Children } from "preact";
import { useEffect } from "preact/hooks";
import { visible } from "../lib/format";
import { href, route, useParam } from "../lib/router";
import { Name, type Tone } from "./text";

interface PageProps {
  title: string;
  /** The label and page of the listing that contains this page. */
  parent?: [label: string, page: string];
  subtitle?: Children;
  actions?: Children;
  children?: Children;
}

export function Page({ title, parent, subtitle, actions, children }: PageProps) {
  useEffect(() => {
    document.title = `${visible(title)} · Leveret`;
  }, [title]);
  return (
    <>
      <header class="page-header">
        <div>
          {parent && (
            <a class="parent" href={href(parent[1])}>
              {parent[0]}
            </a>
          )}
          <h1>
            <Name of={title} />
          </h1>
          {subtitle && <div class="subtitle">{subtitle}</div>}
        </div>
        <div class="actions">{actions}</div>
      </header>
      {children}
    </>
  );
}

export function Section({
  title,
  actions,
  children,
}: {
  title: string;
  actions?: Children;
  children: Children;
}) {
  return (
    <section class="section">
      <header>
        <h2>{title}</h2>
        <div class="actions">{actions}</div>
      </header>
      {children}
    </section>
  );
}

export interface Tab {
  id: string;
  label: string;
  content: Children;
}

/** Views of one object, selected by the `tab` parameter. Only the selected one is mounted. */
export function Tabs({ tabs }: { tabs: (Tab | false)[] }) {
  const id = useParam("tab");
  const shown = tabs.filter((tab): tab is Tab => tab !== false);
  const selected = shown.find((tab) => tab.id === id) ?? shown[0];
  return (
    <>
      <nav class="tabs" aria-label="Views">
        {shown.map((tab) => (
          <a
            key={tab.id}
            href={href(route.value.page, { tab: tab.id })}
            aria-current={tab === selected && "page"}
          >
            {tab.label}
          </a>
        ))}
      </nav>
      <div class="stack" key={selected?.id}>
        {selected?.content}
      </div>
    </>
  );
}

/** Values by label. `false` omits an entry. */
type Entries = { of: Record<string, Children> };

function Definitions({ of, kind }: Entries & { kind: string }) {
  return (
    <dl class={`card ${kind}`}>
      {Object.entries(of).map(
        ([label, value]) =>
          value !== false && (
            <div key={label}>
              <dt>{label}</dt>
              <dd>{value}</dd>
            </div>
          ),
      )}
    </dl>
  );
}

/** The headline numbers of a page. */
export const Stats = ({ of }: Entries) => <Definitions kind="stats" of={of} />;
export const Facts = ({ of }: Entries) => <Definitions kind="facts" of={of} />;

export function Notice({ tone, children }: { tone: Tone; children: Children }) {
  return (
    <div class={`notice ${tone}`} role={tone === "bad" ? "alert" : "status"}>
      {children}
    </div>
  );
}

export function Empty({ title, children }: { title: string; children?: Children }) {
  return (
    <div class="card empty">
      <strong>{title}</strong>
      {children && <p>{children}</p>}
    </div>
  );
}
