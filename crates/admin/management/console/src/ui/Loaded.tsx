import type { ComponentChildren } from "preact";
import type { ApiError } from "../api/client";
import { refreshAll, type Resource } from "../api/resource";
import { dateTime, visible } from "../lib/format";
import { Empty, Notice } from "./layout";

/** Renders the data of a resource, or else its loading or error state. */
export function Loaded<T>({
  from,
  children,
}: {
  from: Resource<T>;
  children: (data: T) => ComponentChildren;
}) {
  const { data, error, loadedAt } = from;
  if (data === undefined) {
    return error ? (
      <Failure error={error} />
    ) : (
      <div class="card loading" role="status">
        Loading…
      </div>
    );
  }
  return (
    <>
      {error && (
        <Notice tone="warn">
          <strong>Out of date.</strong> {visible(error.message)} Showing data from{" "}
          {dateTime(loadedAt)}.
        </Notice>
      )}
      {children(data)}
    </>
  );
}

export const Forbidden = () => (
  <Empty title="Not permitted">
    Your tags or permissions do not allow this. Ask an administrator for access.
  </Empty>
);

function Failure({ error }: { error: ApiError }) {
  if (error.isForbidden) return <Forbidden />;
  if (error.status === 404)
    return (
      <Empty title="Not found">
        It does not exist any more, or you have no access to its virtual host.
      </Empty>
    );
  return (
    <Notice tone="bad">
      <span>
        <strong>Failed to load.</strong> {visible(error.message)}
      </span>
      <button onClick={refreshAll}>Retry</button>
    </Notice>
  );
}

/** The age of data that is not polled. */
export function AsOf({ from }: { from: Resource<unknown> }) {
  return (
    <div class="pager">
      <span>As of {dateTime(from.loadedAt)}. This list does not refresh by itself.</span>
      <button onClick={refreshAll}>Reload list</button>
    </div>
  );
}
