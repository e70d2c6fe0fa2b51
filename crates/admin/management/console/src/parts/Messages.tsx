import { useState } from "preact/hooks";
import { useResource } from "../api/resource";
import type { Queue, QueuedMessage, QueuedMessagePage } from "../api/types";
import { bytes, count, dateTime, duration, plural, valueText } from "../lib/format";
import { route, setParams, withQuery } from "../lib/router";
import { CursorPager, useCursor } from "../ui/cursor";
import { DataTable, Disclosure, numeric } from "../ui/DataTable";
import { Input, Row, Select } from "../ui/fields";
import { Values } from "../ui/Form";
import { Notice } from "../ui/layout";
import { AsOf, Loaded } from "../ui/Loaded";
import { Badges, Name } from "../ui/text";
import { DeleteSelected, type Selection } from "./deletion";
import { isRetainedStore, isSetAsideStore, queuePath } from "./links";
import { deathsOf, MessageView } from "./MessageView";
import { StartMove } from "./moves";

const FILTERS = [
  "message_id",
  "correlation_id",
  "body",
  "routing_key",
  "header",
  "header_value",
  "state",
  "offset",
  "time",
] as const;
type Filters = Record<string, string>;
/** The most that the broker returns of one body. */
const MAX_BODY_BYTES = 4 << 20;
const PREVIEW_CHARACTERS = 100;
/** The broker's default. */
const PAGE_MESSAGES = 50;

const STATES = new Map([
  ["ready", "Ready"],
  ["unacknowledged", "Unacknowledged"],
  ["delayed", "Delayed"],
  ["dead_letter", "Being dead-lettered"],
]);

/** A delayed message can be deleted, and a move skips it. */
const isSelectable = ({ state }: QueuedMessage) => state === "ready" || state === "delayed";

/** Browses a queue. It is not polled, because browsing wakes a hibernating queue. */
export function Messages({ queue }: { queue: Queue }) {
  const { params } = route.use();
  const filters = Object.fromEntries(FILTERS.map((key) => [key, params.get(key) ?? ""]));
  const isStream = queue.type === "stream";
  const canMove = !isStream && !isRetainedStore(queue);
  const isStore = isSetAsideStore(queue);
  // The ID of a message in a stream is its offset, so it can serve as the first cursor.
  const { offset, time, ...conditions } = filters;
  const isSearch = Object.values(conditions).some(Boolean);
  const paging = useCursor();
  const url = `${queuePath(queue)}/messages`;
  const scan = useResource<QueuedMessagePage>(
    withQuery(url, {
      ...conditions,
      cursor: paging.cursor || offset,
      since: time && Date.parse(time),
    }),
    {
      poll: false,
      exact: true,
    },
  );
  const [open, setOpen] = useState(params.get("message") ?? undefined);
  const [selection, setSelection] = useState<Selection>({ ids: [] });
  const token = scan.data?.token;
  // Under another token, the same IDs belong to other messages.
  const selected = selection.token === token ? selection.ids : [];
  const select = (ids: string[], checked: boolean) =>
    setSelection({
      ids: [...selected.filter((id) => !ids.includes(id)), ...(checked ? ids : [])],
      token,
    });
  const clear = () => setSelection({ ids: [] });

  const page = ({ items, scanned, next }: QueuedMessagePage) => {
    const selectable = items.filter(isSelectable).map(({ id }) => id);
    return (
      <div class="listing">
        {canMove && (
          <div class="pager">
            <div class="toolbar">
              <label class="check">
                <input
                  type="checkbox"
                  disabled={selectable.length === 0}
                  checked={selectable.length > 0 && selectable.every((id) => selected.includes(id))}
                  onChange={(event) => select(selectable, event.currentTarget.checked)}
                />
                Select page
              </label>
              {selected.length > 0 && (
                <button class="quiet" onClick={clear}>
                  Clear {count(selected.length)} selected
                </button>
              )}
            </div>
            <div class="actions">
              <StartMove queue={queue} ids={selected} token={token} onStart={clear} />
              <StartMove queue={queue} ids={selected} token={token} onStart={clear} replay />
              {selected.length > 0 && (
                <DeleteSelected queue={queue} ids={selected} token={token} onDone={clear} />
              )}
            </div>
          </div>
        )}
        <DataTable<QueuedMessage>
          label={isSearch ? "matching messages" : "messages"}
          isFiltered
          rows={items}
          hint={next ? "Continue the search to scan the rest of the queue." : undefined}
          detail={(message) =>
            message.id === open && (
              <Expanded key={message.id} url={url} vhost={queue.vhost} listed={message} />
            )
          }
          columns={[
            canMove && {
              title: "Select",
              kind: "actions",
              cell: ({ id }) => (
                <input
                  type="checkbox"
                  aria-label={`Select message ${id}`}
                  disabled={!selectable.includes(id)}
                  checked={selected.includes(id)}
                  onChange={(event) => select([id], event.currentTarget.checked)}
                />
              ),
            },
            {
              title: isStream ? "Offset" : "ID",
              cell: ({ id }) => (
                <Disclosure id={id} open={open} setOpen={setOpen}>
                  <span class="visually-hidden">Message </span>
                  {id}
                </Disclosure>
              ),
            },
            !isStream && { title: "State", cell: (message) => <MessageState message={message} /> },
            { title: "Arrived", cell: (message) => dateTime(message.arrived_at) },
            (isStore || items.some(deathsOf)) && {
              title: isStore ? "Set aside" : "Dead-lettered",
              cell: (message) => <LastDeath message={message} isStore={isStore} />,
            },
            { title: "Routing key", cell: (message) => <Name of={message.routing_key} /> },
            {
              title: "Body",
              cell: ({ payload, payload_encoding }) =>
                payload_encoding === "base64" ? (
                  <span class="muted">Binary</span>
                ) : (
                  <code class="preview">
                    <Name of={payload.slice(0, PREVIEW_CHARACTERS).replace(/\s+/g, " ").trim()} />
                  </code>
                ),
            },
            numeric("Size", (message) => bytes(message.payload_bytes)),
          ]}
        />
        <CursorPager
          paging={paging}
          next={next}
          nextLabel={isSearch ? "Continue search" : "Next"}
          pending={scan.pending}
        >
          {isSearch
            ? `Scanned ${plural(scanned, paging.cursor ? "more message" : "message")} and found ${count(items.length)}.`
            : `${plural(items.length, "message")} in order of arrival. Browsing does not change them.`}
          {isSearch && !next && " Reached the end of the queue."}
        </CursorPager>
        <AsOf from={scan} />
      </div>
    );
  };
  return (
    <>
      <Search
        key={JSON.stringify(filters)}
        filters={filters}
        stream={isStream ? queue : undefined}
        onChange={clear}
      />
      <Loaded from={scan}>{page}</Loaded>
    </>
  );
}

function Search({
  filters,
  stream,
  onChange,
}: {
  filters: Filters;
  stream?: Queue;
  onChange: () => void;
}) {
  const [needsHeader, setNeedsHeader] = useState(!!filters.header_value);
  const apply = (values: Values) => {
    onChange();
    // The start of a stream is whichever of its two fields was changed last.
    if (values.text("time") && values.text("time") !== filters.time) values.delete("offset");
    else if (values.text("offset")) values.delete("time");
    const entries = FILTERS.map((key) => [key, values.text(key).trim()]);
    setParams({ ...Object.fromEntries(entries), cursor: "", message: "" });
  };
  const showLatest = () => {
    const values = new Values();
    values.set("offset", String(Math.max(0, (stream?.next_offset ?? 0) - PAGE_MESSAGES)));
    apply(values);
  };
  const field = (name: string) => ({ name, defaultValue: filters[name] });
  return (
    <form
      class="search"
      role="search"
      onSubmit={(event) => {
        event.preventDefault();
        apply(new Values(event.currentTarget));
      }}
    >
      <Row>
        {stream && <Input label="From offset" type="number" min={0} {...field("offset")} />}
        {stream && <Input label="Or from time" type="datetime-local" step={1} {...field("time")} />}
        <Input label="Body contains" type="search" {...field("body")} />
        <Input label="Message ID" {...field("message_id")} />
        <Input label="Correlation ID" {...field("correlation_id")} />
        <Input label="Routing key pattern" placeholder="orders.#" {...field("routing_key")} />
        <Input label="Header name" required={needsHeader} {...field("header")} />
        <Input
          label="Header contains"
          onInput={(event) => setNeedsHeader(event.currentTarget.value !== "")}
          {...field("header_value")}
        />
        {!stream && (
          <Select
            label="State"
            name="state"
            initial={filters.state}
            choices={[["", "Any"], ...STATES]}
          />
        )}
      </Row>
      <div class="actions">
        <button>Search</button>
        {stream && (
          <button type="button" onClick={showLatest}>
            Latest
          </button>
        )}
        {Object.values(filters).some(Boolean) && (
          <button type="button" class="quiet" onClick={() => apply(new Values())}>
            Reset
          </button>
        )}
      </div>
    </form>
  );
}

function LastDeath({ message, isStore }: { message: QueuedMessage; isStore: boolean }) {
  const { headers } = message.properties;
  const label = { reason: headers?.["x-set-aside-reason"], queue: headers?.["x-set-aside-source"] };
  const death = isStore ? label : deathsOf(message)?.[0];
  return death ? (
    <>
      <Name of={valueText(death.reason ?? "")} />
      <small>
        from <Name of={valueText(death.queue ?? "")} />
      </small>
    </>
  ) : null;
}

function MessageState({ message }: { message: QueuedMessage }) {
  return (
    <>
      {STATES.get(message.state) ?? message.state}{" "}
      <Badges
        of={[
          message.dead_letter_reason,
          message.state === "ready" && message.redelivered && "redelivered",
          message.delivery_count > 0 && plural(message.delivery_count, "failure"),
          message.expires_in_ms !== null && `expires in ${duration(message.expires_in_ms)}`,
        ]}
      />
    </>
  );
}

function Expanded({ url, vhost, listed }: { url: string; vhost: string; listed: QueuedMessage }) {
  const [wantsBody, setWantsBody] = useState(false);
  const { data, error } = useResource<QueuedMessage>(
    wantsBody ? `${url}/${listed.id}?truncate=${MAX_BODY_BYTES}` : undefined,
    { poll: false, exact: true },
  );
  const load = (
    <button aria-disabled={wantsBody} onClick={() => setWantsBody(true)}>
      {listed.payload_bytes > MAX_BODY_BYTES
        ? `Load the first ${bytes(MAX_BODY_BYTES)}`
        : "Load full body"}
    </button>
  );
  return (
    <div class="section">
      {error && <Loaded from={{ error }}>{() => null}</Loaded>}
      {listed.headers_omitted && <Notice tone="warn">The headers are too large to show.</Notice>}
      <MessageView
        vhost={vhost}
        title={`Message ${listed.id}`}
        message={data ?? listed}
        actions={listed.payload_truncated && !data && load}
      />
    </div>
  );
}
