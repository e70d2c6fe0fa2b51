import { useEffect, useRef, useState } from "preact/hooks";
import { ApiError, request } from "../api/client";
import type {
  DiscardGroup,
  FoundMessage,
  SearchProgress,
  SearchStep,
  SettledMessage,
} from "../api/types";
import { count, dateTime, plural, visible } from "../lib/format";
import { href, navigate, path, route, withQuery, type Query } from "../lib/router";
import { exitLabel } from "../parts/balances";
import { DiscardTable } from "../parts/discards";
import { ExchangeLink, exchangePath, QueueLink, queuePath } from "../parts/links";
import { HOLDERS } from "../parts/Unacknowledged";
import { Input, Row, Select } from "../ui/fields";
import { Values } from "../ui/Form";
import { Empty, Facts, Notice, Page, Section } from "../ui/layout";
import { Badges, Meter, Name } from "../ui/text";

/** The search pauses after this many matches, because a common header value matches everything. */
const MAX_MATCHES = 100;
/** The number of skipped queues that are named for each reason. */
const MAX_NAMED = 50;

const DEATHS = new Map([
  ["rejected", "a consumer rejected it"],
  ["expired", "its TTL expired"],
  ["maxlen", "the queue exceeded its length limit"],
  ["delivery_limit", "its deliveries failed more often than the delivery limit allows"],
]);

const WAITS = new Map([
  ["no_consumers", "the queue has no consumers. Start one to deliver it"],
  ["consumers", "no consumer can take more. Add consumers or raise their prefetch count"],
  ["paused", "the queue is paused. Resume it to deliver the message"],
  ["rate", "the queue has reached its delivery rate"],
  ["max_unacked", "the queue has reached its maximum of unacknowledged messages"],
  ["groups", "its message group is paused, parked, busy with earlier messages or at its rate"],
  ["backlog", "the queue first finishes the messages that it had before it became ordered"],
  ["retries", "so many messages wait for a retry that the queue delivers only those"],
]);

export function Find() {
  const { params } = route.use();
  const [term = "", field = "", header = "", vhost = ""] = ["term", "field", "header", "vhost"].map(
    (key) => params.get(key) ?? "",
  );
  // Submitting the same term again repeats the search.
  const [run, setRun] = useState(0);
  const isId = field === "message_id" || field === "correlation_id";
  const query = isId ? { [field]: term } : { term, header: field === "header" && header };
  const key = JSON.stringify([term, field, header]);
  return (
    <Page
      title="Find a message"
      subtitle="Searches queues, their histories, streams, delayed exchanges and recent discards. No message is changed."
    >
      <FindForm key={key} initial={{ term, field, header }} onSubmit={() => setRun(run + 1)} />
      {term && <Search key={`${key} ${run} ${vhost}`} vhost={vhost} query={query} />}
    </Page>
  );
}

/** Opens the search page. Without `initial`, it has only the field for the term. */
export function FindForm({
  initial,
  onSubmit,
}: {
  initial?: { term: string; field: string; header: string };
  onSubmit?: () => void;
}) {
  const [field, setField] = useState(initial?.field);
  const submit = (values: Values) => {
    const text = (name: string) => values.text(name).trim();
    navigate("find", { term: text("term"), field: text("field"), header: text("header") });
    onSubmit?.();
  };
  return (
    <form
      class="search"
      role="search"
      onSubmit={(event) => {
        event.preventDefault();
        submit(new Values(event.currentTarget));
      }}
    >
      <Row>
        <Input
          label="Find a message"
          name="term"
          type="search"
          required
          placeholder="Message ID, correlation ID or header value"
          defaultValue={initial?.term}
        />
        {initial && (
          <Select
            label="Look in"
            name="field"
            initial={initial.field}
            onChange={setField}
            choices={[
              ["", "IDs and all headers"],
              ["message_id", "Message ID"],
              ["correlation_id", "Correlation ID"],
              ["header", "One header"],
            ]}
          />
        )}
        {field === "header" && (
          <Input label="Header name" name="header" required defaultValue={initial?.header} />
        )}
      </Row>
      <div class="actions">
        <button class={initial && "primary"}>Find</button>
      </div>
    </form>
  );
}

/** The results in one virtual host. `next` is undefined before the first step, and null at the end. */
interface Results {
  vhost: string;
  items: FoundMessage[];
  settled: SettledMessage[];
  discards: DiscardGroup[];
  /** The queues that could not be searched, by reason. */
  skipped: Map<string, string[]>;
  gaps: string[];
  progress?: SearchProgress;
  next?: string | null;
}

/** Searches `vhost`, or else all virtual hosts. They take turns, so that a backlog hides nothing. */
function useSearch(vhost: string, query: Query) {
  const results = useRef<Results[] | undefined>(undefined);
  const [, setSteps] = useState(0);
  const [isRunning, setRunning] = useState(true);
  const [error, setError] = useState<string>();

  useEffect(() => {
    if (!isRunning) return;
    const controller = new AbortController();
    const { signal } = controller;
    const get = async <T,>(url: string): Promise<T> => (await request(url, { signal })).json();
    const advance = async (result: Results) => {
      const url = withQuery(path`find/${result.vhost}`, { ...query, cursor: result.next ?? "" });
      try {
        const step = await get<SearchStep>(url);
        if (signal.aborted) return 0;
        result.items.push(...step.items);
        result.settled.push(...step.settled);
        result.discards.push(...step.discards);
        for (const [reason, names] of Object.entries(step.skipped_queues))
          result.skipped.set(reason, (result.skipped.get(reason) ?? []).concat(names));
        result.gaps.push(...step.not_covered);
        result.progress = step.progress;
        result.next = step.next ?? null;
        return step.items.length + step.settled.length;
      } catch (error) {
        if (!(error instanceof ApiError && (error.status === 404 || error.isForbidden)))
          throw error;
        result.gaps.push(`Virtual host '${result.vhost}': you have no permissions in it`);
        result.next = null;
        return 0;
      }
    };
    const search = async () => {
      results.current ??= (
        vhost ? [{ name: vhost }] : await get<{ name: string }[]>("vhosts?columns=name")
      ).map(({ name }) => ({
        vhost: name,
        items: [],
        settled: [],
        discards: [],
        skipped: new Map(),
        gaps: [],
      }));
      const pending = results.current.filter(({ next }) => next !== null);
      for (let found = 0; pending.length > 0 && found < MAX_MATCHES && !signal.aborted;) {
        const result = pending.shift()!;
        found += await advance(result);
        if (result.next !== null) pending.push(result);
        setSteps((steps) => steps + 1);
      }
    };
    setError(undefined);
    void search()
      .catch((error: Error) => signal.aborted || setError(error.message))
      .then(() => signal.aborted || setRunning(false));
    return () => controller.abort();
  }, [isRunning]);

  return { results: results.current, error, isRunning, setRunning };
}

function Search({ vhost, query }: { vhost: string; query: Query }) {
  const { results, error, isRunning, setRunning } = useSearch(vhost, query);
  const all = results ?? [];
  const isComplete = !!results && all.every(({ next }) => next === null);
  const sum = (value: (result: Results) => number | undefined) =>
    all.reduce((total, result) => total + (value(result) ?? 0), 0);
  const total = (name: keyof SearchProgress) => sum(({ progress }) => progress?.[name]);
  const stored = sum(({ items }) => items.length);
  const settled = sum(({ settled }) => settled.length);
  const discarded = sum(({ discards }) => discards.flatMap(({ messages }) => messages).length);
  const skipped = sum(({ skipped }) => [...skipped.values()].flat().length);
  const searched = total("messages_searched");
  const messages = Math.max(searched, total("messages"));
  const showsVhost = all.length > 1;
  const hasGap = (pattern: RegExp) => all.some(({ gaps }) => gaps.some((gap) => pattern.test(gap)));
  const places = [
    skipped > 0 && `in the ${plural(skipped, "queue")} that could not be searched`,
    hasGap(/^(\d+ of \d+|Some|The) discards of /) &&
      "among the discards under Not covered, such as cancelled or expired messages",
    (vhost || hasGap(/^Virtual host /)) && "in a virtual host that was not searched",
  ].filter(Boolean);
  return (
    <>
      <div class="pager">
        <span role="status" aria-label="Search progress">
          <Meter value={isComplete ? 1 : searched} max={isComplete ? 1 : messages}>
            {isComplete ? "Finished." : isRunning ? "Searching…" : "Stopped."} Searched{" "}
            {count(Math.max(0, total("queues_done") - skipped))} of{" "}
            {plural(total("queues"), "queue")} and {count(searched)} of{" "}
            {plural(messages, "message")}, and found {count(stored + settled + discarded)}.
          </Meter>
        </span>
        {!isComplete && (
          <button onClick={() => setRunning(!isRunning)}>
            {isRunning ? "Cancel" : "Continue"}
          </button>
        )}
      </div>
      {error && <Notice tone="bad">The search failed. {visible(error)}</Notice>}
      {isComplete && stored + settled + discarded === 0 && (
        <Empty title="No message found">
          {places.length > 0 && <strong>It may be {places.join(", or ")}. </strong>}
          {places.length > 0 ? "Otherwise it" : "It"} may have been consumed and acknowledged, or
          never have reached the broker. The value must match exactly. To see where a message would
          go, open its <a href={href("exchanges")}>exchange</a> and choose Test routing.
        </Empty>
      )}
      {discarded > 0 && (
        <Section title="Discarded">
          {all.flatMap(({ vhost, discards }) =>
            discards.map((group) => (
              <Discarded vhost={vhost} group={group} showsVhost={showsVhost} />
            )),
          )}
        </Section>
      )}
      {stored > 0 && (
        <Section title="Still in the broker">
          {all.flatMap(({ vhost, items }) =>
            items.map((message) => (
              <Stored vhost={vhost} message={message} showsVhost={showsVhost} />
            )),
          )}
        </Section>
      )}
      {settled > 0 && (
        <Section title="Delivered and settled">
          {all.flatMap(({ vhost, settled }) =>
            settled.map((message) => (
              <Settled vhost={vhost} message={message} showsVhost={showsVhost} />
            )),
          )}
        </Section>
      )}
      <NotCovered results={all} isStopped={!isComplete && !isRunning} />
    </>
  );
}

interface Place {
  vhost: string;
  showsVhost: boolean;
}

function Source({ vhost, type, name }: { vhost: string; type: string; name: string }) {
  const Link = type === "exchange" ? ExchangeLink : QueueLink;
  return (
    <>
      {type} <Link vhost={vhost} name={name} />
    </>
  );
}

function Discarded({ vhost, showsVhost, group }: Place & { group: DiscardGroup }) {
  return (
    <article class="card padded message" aria-label="Discarded message">
      <header>
        <h3>
          Discarded by <Source vhost={vhost} type={group.source_type} name={group.source} />
        </h3>
        <Badges of={[showsVhost && `virtual host ${vhost}`]} />
      </header>
      <DiscardTable vhost={vhost} series={[group]} />
    </article>
  );
}

const explainDeath = (reason = "") => DEATHS.get(reason) ?? `of the reason '${visible(reason)}'`;

/** Returns a heading that the place of the message completes, and an explanation. */
function explain(message: FoundMessage): [string, string] {
  const { source_type, state, reason, due_at, holder } = message;
  if (message.set_aside_from != null)
    return [
      "Set aside in",
      `It belongs to '${visible(message.set_aside_from)}', and was kept instead of dropped (${reason}). Remove that cause, then show the message and replay it.`,
    ];
  if (source_type === "stream")
    return ["Stored in", `It has offset ${message.id}. Reading a stream does not remove it.`];
  if (source_type === "exchange")
    return [
      "Delayed in",
      due_at
        ? `Its delay has not elapsed. It will be routed at ${dateTime(due_at)}.`
        : "It is due, and waits until its target queues accept it.",
    ];
  switch (state) {
    case "unacknowledged":
      return [
        "Unacknowledged in",
        `${HOLDERS.get(holder?.kind ?? "") ?? "A client"} holds it, and has neither acknowledged nor rejected it.`,
      ];
    case "delayed":
      return ["Waiting for a retry in", "A delivery failed, and the retry delay has not elapsed."];
    case "dead_letter":
      return [
        "Being dead-lettered from",
        `It is leaving because ${explainDeath(reason)}, and waits until a dead letter queue accepts it. Check the dead letter exchange and its queues.`,
      ];
    case "ready": {
      if (reason === "expired")
        return [
          "Expired in",
          "Its TTL has elapsed, so it will not be delivered. It leaves when it reaches the head of the queue.",
        ];
      const wait = WAITS.get(reason ?? "");
      return ["Waiting in", wait ? `It waits because ${wait}.` : "It is ready for delivery."];
    }
  }
}

function Stored({ vhost, showsVhost, message }: Place & { message: FoundMessage }) {
  const { source_type, source: name, death_queue } = message;
  const [heading, explanation] = explain(message);
  const link =
    source_type === "exchange"
      ? href(exchangePath({ vhost, name }), { tab: "pending", message: message.id })
      : href(queuePath({ vhost, name }), {
          tab: "messages",
          cursor: message.id,
          message: message.id,
        });
  return (
    <article class="card padded message" aria-label="Stored message">
      <header>
        <h3>
          {heading} <Source vhost={vhost} type={source_type} name={name} />
        </h3>
        <Badges
          of={[
            showsVhost && `virtual host ${vhost}`,
            message.delivery_count > 0 && plural(message.delivery_count, "failure"),
          ]}
        />
        <div class="actions">
          <a href={link}>Show message</a>
        </div>
      </header>
      {death_queue && (
        <p>
          It was dead-lettered from queue <QueueLink vhost={vhost} name={death_queue} /> because{" "}
          {explainDeath(message.death_reason)}.
        </p>
      )}
      <p>{explanation}</p>
      <Details
        message={message}
        times={{ Arrived: !!message.arrived_at && dateTime(message.arrived_at) }}
      />
    </article>
  );
}

function Settled({ vhost, showsVhost, message }: Place & { message: SettledMessage }) {
  return (
    <article class="card padded message" aria-label="Settled message">
      <header>
        <h3>
          {exitLabel(message.outcome)} in{" "}
          <Source vhost={vhost} type="queue" name={message.source} />
        </h3>
        <Badges
          of={[
            showsVhost && `virtual host ${vhost}`,
            message.delivery_count > 0 && plural(message.delivery_count, "failure"),
          ]}
        />
      </header>
      <Details message={message} times={{ Settled: dateTime(message.settled_at) }} />
    </article>
  );
}

function Details(props: {
  message: FoundMessage | SettledMessage;
  times: Record<string, string | false>;
}) {
  const { message, times } = props;
  const { holder } = message;
  const optional = (text?: string | null, to?: string) => !!text && <Name of={text} to={to} />;
  const connection = holder?.connection_name;
  return (
    <Facts
      of={{
        "Message ID": optional(message.message_id),
        "Correlation ID": optional(message.correlation_id),
        "Routing key": <Name of={message.routing_key} />,
        ...times,
        "Last error": optional(message.last_error),
        Consumer: optional(holder?.consumer_tag),
        Connection: optional(connection, path`connections/${connection ?? ""}`),
        User: optional(holder?.user),
      }}
    />
  );
}

function NotCovered({ results, isStopped }: { results: Results[]; isStopped: boolean }) {
  const vhosts = new Map<string, string[]>();
  if (isStopped) vhosts.set("The remaining queues and messages: the search was stopped", []);
  const describe = ([reason, names]: [string, string[]]) =>
    `${plural(names.length, "queue")} (${names.slice(0, MAX_NAMED).join(", ")}` +
    `${names.length > MAX_NAMED ? ", …" : ""}): ${reason}`;
  for (const { vhost, skipped, gaps } of results)
    for (const gap of [...skipped].map(describe).concat(gaps))
      vhosts.set(gap, [...(vhosts.get(gap) ?? []), vhost]);
  if (vhosts.size === 0) return null;
  return (
    <Section title="Not covered">
      <ul class="card gaps" aria-label="Not covered">
        {[...vhosts].map(([gap, names]) => (
          <li>
            <Name of={gap} /> {results.length > 1 && names.length === 1 && <Badges of={names} />}
          </li>
        ))}
      </ul>
    </Section>
  );
}
