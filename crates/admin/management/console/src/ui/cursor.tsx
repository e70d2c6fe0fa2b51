import type { ComponentChildren } from "preact";
import { useState } from "preact/hooks";
import { setParams, useParam } from "../lib/router";

/** The `cursor` parameter, with the pages that led to it. After a reload these are unknown. */
export function useCursor() {
  const cursor = useParam("cursor");
  const [visited, setVisited] = useState<string[]>([]);
  const trail = cursor ? visited : [];
  const go = (cursor: string | undefined, trail: string[]) => {
    setVisited(trail);
    setParams({ cursor });
  };
  return {
    cursor,
    backLabel: cursor && trail.length === 0 ? "First page" : "Previous",
    back: () => go(trail.at(-1), trail.slice(0, -1)),
    forward: (next: string) => go(next, [...trail, cursor]),
  };
}

interface Props {
  paging: ReturnType<typeof useCursor>;
  next?: string | null;
  nextLabel?: string;
  /** Whether `next` still belongs to the previous page. */
  pending?: boolean;
  children?: ComponentChildren;
}

export function CursorPager({ paging, next, nextLabel = "Next", pending, children }: Props) {
  return (
    <div class="pager">
      <span role="status">{pending ? "Loading…" : children}</span>
      {(paging.cursor || next) && (
        <div class="actions">
          <button disabled={!paging.cursor} onClick={paging.back}>
            {paging.backLabel}
          </button>
          <button
            disabled={!next}
            aria-disabled={pending}
            onClick={() => !pending && paging.forward(next!)}
          >
            {nextLabel}
          </button>
        </div>
      )}
    </div>
  );
}
