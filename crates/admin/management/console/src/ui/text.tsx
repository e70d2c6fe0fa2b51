import type { ComponentChildren } from "preact";
import { MISSING, valueText, visible } from "../lib/format";
import { href } from "../lib/router";

/** Untrusted text, as a link if `to` is given. It cannot affect the direction of its surroundings. */
export function Name({ of, to }: { of: string | null | undefined; to?: string }) {
  if (!of) return <span class="muted">{MISSING}</span>;
  const text = visible(of).replace(/^ +| +$/g, (spaces) => "␣".repeat(spaces.length));
  const name = (
    <bdi class="name" title={text.length > 30 ? text : undefined}>
      {text}
    </bdi>
  );
  return to ? <a href={href(to)}>{name}</a> : name;
}

export type Tone = "good" | "warn" | "bad" | "idle";

export function Status({ tone, children }: { tone: Tone; children: ComponentChildren }) {
  return <span class={`status ${tone}`}>{children}</span>;
}

/** Labels. Falsy entries are skipped. */
export function Badges({ of = [] }: { of?: (string | false | null | undefined)[] }) {
  return (
    <span class="badges">
      {of.map(
        (label) =>
          label && (
            <span class="badge">
              <Name of={label} />
            </span>
          ),
      )}
    </span>
  );
}

/** The entries of a field table, such as arguments or headers. */
export function Pairs({ of }: { of: object | undefined }) {
  const entries = Object.entries(of ?? {});
  if (entries.length === 0) return <span class="muted">{MISSING}</span>;
  return (
    <ul class="pairs">
      {entries.map(([key, value]) => (
        <li>
          <bdi class="muted">{visible(key)}:</bdi> <bdi>{visible(valueText(value)) || '""'}</bdi>
        </li>
      ))}
    </ul>
  );
}

/** A bar that shows `value` as a share of `max`, next to text that says the same. */
export function Meter({
  value = 0,
  max,
  children,
}: {
  value?: number;
  max?: number;
  children: ComponentChildren;
}) {
  const share = max ? Math.min(1, value / max) : 0;
  return (
    <span class="meter">
      <span class="track">
        <span style={{ width: `${share * 100}%` }} />
      </span>
      {children}
    </span>
  );
}
