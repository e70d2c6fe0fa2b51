import type { ComponentChildren } from "preact";
import { useState } from "preact/hooks";
import { useResource, type Resource } from "../api/resource";
import type { Discard, DiscardGroup, RecentDiscards } from "../api/types";
import { age, bytes, count, dateTime, plural, visible } from "../lib/format";
import { href, path, useParam, withQuery } from "../lib/router";
import { DataTable, Disclosure, numeric } from "../ui/DataTable";
import { Notice, Section } from "../ui/layout";
import { Name, Status } from "../ui/text";
import { DEFAULT_EXCHANGE, ExchangeLink, QueueLink, routeTestPath, useScope } from "./links";

/** The title and explanation of each `reason` of a discard. */
export const REASONS = new Map<string, [title: string, explanation: string]>(
  Object.entries({
    rejected: [
      "Rejected by a consumer",
      "A consumer rejected the message without requeueing it, and the queue has no dead letter exchange; check the consumer's log. An MQTT session also rejects a message that is too large for its client.",
    ],
    expired: [
      "Expired",
      "Its TTL ran out in a queue without a dead letter exchange; check the queue's message TTL, the expiration property and the consumers.",
    ],
    maxlen: [
      "Over the length limit",
      "The queue was full and dropped its oldest message; check its length limits and whether its consumers keep up.",
    ],
    delivery_limit: [
      "Over the delivery limit",
      "The message was requeued too often, and the queue has no dead letter exchange; find out why the consumer fails, and set a dead letter exchange.",
    ],
    unroutable: [
      "Unroutable",
      "The message matched no binding and was dropped; click its routing key to see the bindings that nearly match.",
    ],
    returned: [
      "Returned to the publisher",
      "The mandatory message reached no queue and was returned; check its routing key, and that the publisher handles returns.",
    ],
    publish_refused: [
      "Refused by a full queue",
      "The queue or message group was at its length limit and refused the message; check the limit, and that the publisher retries after a nack.",
    ],
    queue_unavailable: [
      "Queue unavailable",
      "The queue did not respond, so it may not have stored the message; check its nodes, and that the publisher retries after a nack.",
    ],
    access_refused: [
      "No permission",
      "The user may not publish the message, or the MQTT client may not read its topic; check the permissions and topic permissions.",
    ],
    unsubscribed: [
      "Subscription ended",
      "The MQTT client had no matching subscription when the message reached it; check when it unsubscribes.",
    ],
    invalid_topic: [
      "Invalid MQTT topic",
      "The routing key is empty or has a character that an MQTT topic cannot have; publish with another key.",
    ],
    packet_too_large: [
      "Too large for the client",
      "The message exceeds the Maximum Packet Size of the MQTT client; raise that, or publish less.",
    ],
    no_majority: [
      "No majority",
      "The publisher's node was cut off from the majority and nacked the message; check the links between the nodes.",
    ],
    shortage: [
      "Short of memory or disk space",
      "The message was nacked during a shortage, as the queue's shortage-action demands; shorten the backlog or add capacity.",
    ],
    duplicate: [
      "Duplicate",
      "The queue had already seen its deduplication key; check that the publisher gives different messages different keys.",
    ],
    purged: [
      "Purged",
      "A client or an operator purged the queue; check whether an application purges it when it starts.",
    ],
    deleted: [
      "Deleted by an operator",
      "An operator deleted the message by its ID or with its message group; the audit log names the user.",
    ],
    queue_deleted: [
      "Queue deleted",
      "The queue was deleted before the message was consumed; check whether it is exclusive, auto-delete or set to expire.",
    ],
    unreadable: [
      "Damaged on disk",
      "The message was damaged and had no intact replica; check the node's disk, and publish it again.",
    ],
    consumer_gone: [
      "Consumer gone",
      "The message was assigned to a consumer with automatic acknowledgement or QoS 0 that then left; use manual acknowledgement or QoS 1.",
    ],
    direct_reply: [
      "Undeliverable reply",
      "The direct reply could not be handed to its requester; check that the requester keeps its channel open and reads from it.",
    ],
    dead_letter_unroutable: [
      "Dead letter unroutable",
      "The queue's dead letter exchange is missing or routed the message to no queue; check its name, its bindings and the dead letter routing key.",
    ],
    dead_letter_cycle: [
      "Dead letter cycle",
      "The dead letter would have returned to a queue that it had already left; check the dead letter exchanges along its path.",
    ],
    dead_letter_refused: [
      "Dead letter refused",
      "The target queue refused the dead letter; check its length limit, or use the at-least-once strategy.",
    ],
    delayed_unroutable: [
      "Unroutable when due",
      "The delayed message matched no binding when it became due; compare its routing key with the bindings of the delayed exchange.",
    ],
    delayed_cancelled: [
      "Cancelled while delayed",
      "The delayed message was cancelled or replaced before it was due; check the headers x-delay-id and x-delay-cancel of later messages.",
    ],
    stream_retention: [
      "Removed before it was read",
      "The stream's size or age limit removed the message before a consumer read it; raise the limit or speed up the consumer.",
    ],
    session_offline: [
      "MQTT session offline",
      "The message had QoS 0, and a subscribed session had no connection; publish and subscribe with QoS 1 to keep such messages.",
    ],
    temporary_queue_skipped: [
      "Temporary queue unreachable",
      "The message was routed to an exclusive or transient queue on an unreachable node; check that node, or use a quorum queue.",
    ],
  }),
);

export const discardTitle = (reason: string) => REASONS.get(reason)?.[0] ?? visible(reason);

/** One sentence that says what happened to a discarded message, and what to check. */
export function explainDiscard(reason: string): string {
  return REASONS.get(reason)?.[1] ?? "The broker discarded the message; check the node's log.";
}

/** A queue or exchange. The default exchange has an empty name. */
type Source = Pick<DiscardGroup, "vhost" | "source_type" | "source">;

/** The URL of the discards of `source`, with up to `count` messages for each reason. */
export const discardsUrl = ({ vhost, source_type, source }: Source, count: number) =>
  withQuery(path`discards/${vhost}`, {
    [source_type]: source || DEFAULT_EXCHANGE,
    count: String(count),
  });

export const seriesId = ({ vhost, source_type, source, reason }: DiscardGroup) =>
  JSON.stringify([vhost, source_type, source, reason]);

/** Sorts by age in whole minutes, so that active series do not swap places at every refresh. */
function inStableOrder(series: DiscardGroup[]) {
  const newest = Math.max(...series.map((it) => it.last_at));
  const minutes = (it: DiscardGroup) => Math.floor((newest - it.last_at) / 60_000);
  return [...series].sort(
    (a, b) => minutes(a) - minutes(b) || seriesId(a).localeCompare(seriesId(b)),
  );
}

function SourceLink({ of: { vhost, source_type, source, reason } }: { of: DiscardGroup }) {
  return (
    <>
      {source_type === "exchange" ? (
        <ExchangeLink vhost={vhost} name={source} />
      ) : reason === "queue_deleted" ? (
        <Name of={source} />
      ) : (
        <QueueLink vhost={vhost} name={source} />
      )}
      <small>{source_type}</small>
    </>
  );
}

/** One row for each source and reason. An empty `vhost` adds a column for the virtual host. */
export function SeriesTable({
  vhost,
  series,
  hint,
  hideSource,
  detail,
  disclosure,
}: {
  vhost: string;
  series: DiscardGroup[];
  hint?: string;
  hideSource?: boolean;
  detail?: (series: DiscardGroup) => ComponentChildren;
  /** Makes each reason a button. `open` is a `seriesId`. */
  disclosure?: { open?: string; setOpen: (id?: string) => void };
}) {
  return (
    <DataTable<DiscardGroup>
      label="recent discards"
      isFiltered
      rows={inStableOrder(series)}
      hint={hint}
      detail={detail}
      columns={[
        {
          title: "Reason",
          kind: "prose",
          cell: (row) => (
            <>
              {disclosure ? (
                <Disclosure id={seriesId(row)} {...disclosure}>
                  {discardTitle(row.reason)}
                </Disclosure>
              ) : (
                <strong>{discardTitle(row.reason)}</strong>
              )}
              <small>{explainDiscard(row.reason)}</small>
            </>
          ),
        },
        !hideSource && { title: "Queue or exchange", cell: (row) => <SourceLink of={row} /> },
        !vhost && { title: "Virtual host", cell: (row) => <Name of={row.vhost} /> },
        numeric("Messages", (row) => count(row.count)),
        {
          title: "Last",
          cell: (row) => <span title={dateTime(row.last_at)}>{age(row.last_at)} ago</span>,
        },
      ]}
    />
  );
}

function Publisher({ of: { user, connection, app_id } }: { of: Discard }) {
  return (
    <>
      <Name of={user ?? app_id} />
      {user && app_id && (
        <small>
          <Name of={app_id} />
        </small>
      )}
      {connection && (
        <small>
          <Name of={connection} />
        </small>
      )}
    </>
  );
}

/** The messages of one series, and how many others it counts. */
export function DiscardedMessages({ of: series }: { of: DiscardGroup }) {
  const { messages } = series;
  const total = `${plural(series.count, "discard")} since ${dateTime(series.first_at)}`;
  const routeOf = ({ exchange, routing_key }: Discard) =>
    /unroutable|returned/.test(series.reason)
      ? routeTestPath({ vhost: series.vhost, name: exchange }, routing_key)
      : undefined;
  if (messages.length === 0)
    return (
      <small>
        {total}.{" "}
        {series.listed > 0
          ? "Your permissions do not allow you to read these messages."
          : "No details of these messages were kept."}
      </small>
    );
  return (
    <div class="listing">
      <DataTable<Discard>
        label="discarded messages"
        rows={messages}
        columns={[
          { title: "Time", cell: (row) => dateTime(row.time) },
          {
            title: "Routing key",
            cell: (row) => (
              <Name of={row.routing_key || (routeOf(row) && "(empty)")} to={routeOf(row)} />
            ),
          },
          { title: "Message ID", cell: (row) => <Name of={row.message_id} /> },
          { title: "Correlation ID", cell: (row) => <Name of={row.correlation_id} /> },
          numeric("Size", (row) => bytes(row.payload_bytes)),
          { title: "Publisher", cell: (row) => <Publisher of={row} /> },
        ]}
      />
      {messages.length < series.count && (
        <small>
          Showing {count(messages.length)} of {total}.
        </small>
      )}
    </div>
  );
}

const showMessages = (series: DiscardGroup) => <DiscardedMessages of={series} />;

/** Series of discards, each with its messages below it. */
export function DiscardTable({ vhost, series }: { vhost: string; series: DiscardGroup[] }) {
  return <SeriesTable vhost={vhost} series={series} detail={showMessages} />;
}

export function MissingNodes({ of: { unreachable_nodes: nodes } }: { of: RecentDiscards }) {
  return nodes.length > 0 ? (
    <Notice tone="idle">
      The discards on {visible(nodes.join(", "))} are missing, because{" "}
      {nodes.length > 1 ? "these nodes" : "this node"} did not respond.
    </Notice>
  ) : null;
}

/** A section of another page. It takes no space while there is nothing to report. */
function DiscardSection({
  from: { data, error },
  title = "Recent discards",
  actions,
  children,
}: {
  from: Resource<RecentDiscards>;
  title?: string;
  actions: ComponentChildren;
  children: (series: DiscardGroup[]) => ComponentChildren;
}) {
  const hasSeries = !!data?.series.length;
  if (!error && !hasSeries && !data?.unreachable_nodes.length) return null;
  return (
    <Section title={title} actions={actions}>
      {error && <small>The discards could not be refreshed. {visible(error.message)}</small>}
      {data && <MissingNodes of={data} />}
      {data && hasSeries && children(data.series)}
    </Section>
  );
}

const FEW_MESSAGES = 5;
const MANY_MESSAGES = 100;

/** The recent discards of one queue or exchange. */
export function SourceDiscards({ title, ...source }: Source & { title?: string }) {
  const [isLong, setLong] = useState(false);
  const discards = useResource<RecentDiscards>(
    discardsUrl(source, isLong ? MANY_MESSAGES : FEW_MESSAGES),
  );
  const toggle = discards.data?.series.some((series) => series.listed > FEW_MESSAGES) && (
    <button onClick={() => setLong(!isLong)}>{isLong ? "Show fewer" : "Show more"}</button>
  );
  return (
    <DiscardSection from={discards} title={title} actions={toggle}>
      {(series) => (
        <SeriesTable vhost={source.vhost} series={series} detail={showMessages} hideSource />
      )}
    </DiscardSection>
  );
}

const OVERVIEW_SERIES = 5;

/** The latest discards in the selected virtual host, or in all. */
export function LatestDiscards() {
  const vhost = useParam("vhost");
  const { url } = useScope("discards");
  return (
    <DiscardSection
      from={useResource<RecentDiscards>(`${url}?count=0`)}
      actions={<a href={href("discards")}>Show all discards</a>}
    >
      {(series) => <SeriesTable vhost={vhost} series={series.slice(0, OVERVIEW_SERIES)} />}
    </DiscardSection>
  );
}

const STATUS_MS = 600_000;
const REQUESTED = ["purged", "deleted", "queue_deleted", "delayed_cancelled"];

/** Marks a queue or exchange that has discarded messages lately, other than on request. */
export function DiscardStatus(source: Source) {
  const { data } = useResource<RecentDiscards>(discardsUrl(source, 0));
  const latest = data?.series.find(({ reason }) => !REQUESTED.includes(reason));
  return latest && Date.now() - latest.last_at < STATUS_MS ? (
    <Status tone="warn">
      Last discard {age(latest.last_at)} ago: {discardTitle(latest.reason)}
    </Status>
  ) : null;
}
