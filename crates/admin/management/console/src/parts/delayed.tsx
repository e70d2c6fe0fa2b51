import { send } from "../api/client";
import { useResource } from "../api/resource";
import type { Exchange, PendingMessage, PendingMessagePage } from "../api/types";
import { amount, bytes, count, dateTime, duration, plural } from "../lib/format";
import { withQuery } from "../lib/router";
import { CursorPager, useCursor } from "../ui/cursor";
import { DataTable, numeric, rowActions } from "../ui/DataTable";
import { Confirm } from "../ui/dialog";
import { Section, Stats } from "../ui/layout";
import { Loaded } from "../ui/Loaded";
import { Name } from "../ui/text";
import { exchangePath } from "./links";

export const DELAYED_TYPE = "x-delayed-message";

const delayedPath = (exchange: Exchange) => `${exchangePath(exchange)}/delayed`;

export function DelayedCounts({ pending, due }: { pending?: number; due?: number }) {
  return <Stats of={{ Pending: count(pending), "Due, not yet confirmed": count(due) }} />;
}

/** Lists pending messages. It is not polled, because listing reads them from the queue's log. */
export function PendingMessages({ exchange }: { exchange: Exchange }) {
  const paging = useCursor();
  const page = useResource<PendingMessagePage>(
    withQuery(delayedPath(exchange), { cursor: paging.cursor }),
    { poll: false },
  );
  return (
    <Section title="Pending messages" actions={<Purge exchange={exchange} />}>
      <Loaded from={page}>
        {({ items, next }) => (
          <div class="listing">
            <DataTable<PendingMessage>
              label="pending messages"
              rows={items}
              hint={
                next
                  ? "More messages may follow on the next page."
                  : "Messages with a positive x-delay header appear here until they are due."
              }
              columns={[
                { title: "ID", cell: (row) => row.id },
                { title: "Due", cell: (row) => dateTime(row.due) },
                numeric("Remaining", (row) => duration(row.due - Date.now())),
                { title: "Routing key", cell: (row) => <Name of={row.routing_key} /> },
                { title: "Message ID", cell: (row) => <Name of={row.message_id} /> },
                { title: "Delay ID", cell: (row) => <Name of={row.delay_id} /> },
                numeric("Size", (row) => bytes(row.payload_bytes)),
                rowActions((row) => <Cancel exchange={exchange} message={row} />),
              ]}
            />
            <CursorPager paging={paging} next={next} pending={page.pending}>
              {items.length > 0 &&
                `${plural(items.length, "message")} in order of due time, as of ${dateTime(page.loadedAt)}.`}
            </CursorPager>
          </div>
        )}
      </Loaded>
    </Section>
  );
}

function Cancel({ exchange, message }: { exchange: Exchange; message: PendingMessage }) {
  return (
    <Confirm
      inRow
      label="Cancel message"
      title="Cancel this message?"
      done="Message cancelled"
      onSubmit={() => send("DELETE", `${delayedPath(exchange)}/${message.id}`)}
    >
      <p>
        <strong>Message {message.id}</strong>, due on {dateTime(message.due)}, will be permanently
        deleted and not delivered. A message that is already due cannot be cancelled.
      </p>
    </Confirm>
  );
}

function Purge({ exchange }: { exchange: Exchange }) {
  return (
    <Confirm
      label="Purge"
      title="Purge the delayed messages?"
      done="Delayed messages purged"
      onSubmit={() => send("DELETE", `${exchangePath(exchange)}/contents`)}
    >
      <p>
        <strong>
          <Name of={exchange.name} />
        </strong>{" "}
        will permanently lose <DelayedLoss exchange={exchange} />, and any that arrive until you
        confirm. Messages that have reached their destination queues remain.
      </p>
    </Confirm>
  );
}

/** The messages that are lost if the exchange is purged or deleted. */
export function DelayedLoss({ exchange }: { exchange: Exchange }) {
  return (
    <>
      <strong>{amount(exchange.messages_delayed, "pending message")}</strong> and{" "}
      <strong>{amount(exchange.messages_due, "due message")}</strong>
    </>
  );
}
