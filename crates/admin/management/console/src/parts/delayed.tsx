import { useState } from "preact/hooks";
import { send } from "../api/client";
import { useResource } from "../api/resource";
import type { Exchange, PendingMessage, PendingMessagePage, QueuedMessage } from "../api/types";
import { bytes, count, dateTime, duration, plural } from "../lib/format";
import { href, useParam, withQuery } from "../lib/router";
import { CursorPager, useCursor } from "../ui/cursor";
import { DataTable, Disclosure, numeric, rowActions } from "../ui/DataTable";
import { Confirm } from "../ui/dialog";
import { Section, Stats } from "../ui/layout";
import { AsOf, Loaded } from "../ui/Loaded";
import { Badges, Name } from "../ui/text";
import { exchangePath } from "./links";
import { ConfirmRemoval } from "./loss";
import { MessageView } from "./MessageView";
import { EndWait } from "./waiting";

export const DELAYED_TYPE = "x-delayed-message";

const delayedPath = (exchange: Exchange) => `${exchangePath(exchange)}/delayed`;

export function DelayedCounts({ pending, due }: { pending?: number; due?: number }) {
  return <Stats of={{ Pending: count(pending), "Due, not yet confirmed": count(due) }} />;
}

/** Lists pending messages. It is not polled, because listing reads them from the queue's log. */
export function PendingMessages({ exchange }: { exchange: Exchange }) {
  const paging = useCursor();
  const linked = useParam("message");
  const [open, setOpen] = useState<string>();
  const page = useResource<PendingMessagePage>(
    withQuery(delayedPath(exchange), { cursor: paging.cursor }),
    { poll: false },
  );
  const deliverNow = `${exchangePath(exchange)}/deliver-now`;
  const actions = (
    <>
      <EndWait label="Deliver all now" url={deliverNow} selection={{ all: true }}>
        All pending messages are routed at once, however long their delays.
      </EndWait>
      <Purge exchange={exchange} />
    </>
  );
  return (
    <Section title="Pending messages" actions={actions}>
      {linked && <Expanded exchange={exchange} id={linked} />}
      <Loaded from={page}>
        {({ items, next, token }) => (
          <div class="listing">
            <DataTable<PendingMessage>
              label="pending messages"
              isFiltered
              rows={items}
              detail={({ id }) => id === open && <Expanded exchange={exchange} id={id} />}
              hint={
                next
                  ? "More messages may follow on the next page."
                  : "Messages with a positive x-delay header appear here until they are due."
              }
              columns={[
                {
                  title: "ID",
                  cell: ({ id }) => (
                    <Disclosure id={id} open={open} setOpen={setOpen}>
                      <span class="visually-hidden">Message </span>
                      {id}
                    </Disclosure>
                  ),
                },
                { title: "Due", cell: (row) => dateTime(row.due) },
                numeric("Remaining", (row) =>
                  row.overdue ? <Badges of={["overdue"]} /> : duration(row.due - Date.now()),
                ),
                { title: "Published to", cell: (row) => <Name of={row.exchange} /> },
                { title: "Routing key", cell: (row) => <Name of={row.routing_key} /> },
                { title: "Message ID", cell: (row) => <Name of={row.message_id} /> },
                { title: "Delay ID", cell: (row) => <Name of={row.delay_id} /> },
                numeric("Size", (row) => bytes(row.payload_bytes)),
                rowActions(
                  (row) =>
                    !row.overdue && (
                      <>
                        <EndWait
                          label="Deliver now"
                          url={withQuery(deliverNow, { shown: token })}
                          selection={{ ids: [row.id] }}
                        >
                          Message {row.id}, due on {dateTime(row.due)}, is routed at once.
                        </EndWait>
                        <Cancel exchange={exchange} message={row} token={token} />
                      </>
                    ),
                ),
              ]}
            />
            <CursorPager paging={paging} next={next} pending={page.pending}>
              {items.length > 0 && `${plural(items.length, "message")} in order of due time.`}
            </CursorPager>
            <small>
              <a href={href("find", { vhost: exchange.vhost })}>Find a message</a> searches all
              pending messages.
            </small>
            <AsOf from={page} />
          </div>
        )}
      </Loaded>
    </Section>
  );
}

function Expanded({ exchange, id }: { exchange: Exchange; id: string }) {
  const url = `${delayedPath(exchange)}/${encodeURIComponent(id)}`;
  return (
    <Loaded from={useResource<QueuedMessage>(url, { poll: false, exact: true })}>
      {(message) => (
        <MessageView vhost={exchange.vhost} title={`Message ${id}`} message={message} />
      )}
    </Loaded>
  );
}

function Cancel(props: { exchange: Exchange; message: PendingMessage; token: string }) {
  const { exchange, message, token } = props;
  return (
    <Confirm
      inRow
      label="Cancel message"
      title="Cancel this message?"
      done="Message cancelled"
      onSubmit={() =>
        send("DELETE", withQuery(`${delayedPath(exchange)}/${message.id}`, { shown: token }))
      }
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
    <ConfirmRemoval
      label="Purge"
      title="Purge the delayed messages?"
      done="Delayed messages purged"
      url={`${exchangePath(exchange)}/contents`}
    >
      <p>
        <strong>
          <Name of={exchange.name} />
        </strong>{" "}
        will lose its pending and due messages. Messages that have reached their destination queues
        remain.
      </p>
    </ConfirmRemoval>
  );
}
