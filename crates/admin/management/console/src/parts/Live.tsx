import { useEffect, useMemo, useRef, useState } from "preact/hooks";
import { ApiError, send } from "../api/client";
import type { TailBatch, TailedMessage } from "../api/types";
import { bytes, count, dateTime, plural, visible } from "../lib/format";
import { path, route, setParams } from "../lib/router";
import { DataTable, Disclosure, numeric } from "../ui/DataTable";
import { Input, Row } from "../ui/fields";
import { Values } from "../ui/Form";
import { Notice } from "../ui/layout";
import { Name, Status } from "../ui/text";
import { QueueLink } from "./links";
import { MessageView } from "./MessageView";

const FILTERS = ["routing_key", "body", "header", "header_value"];
const POLL_MS = 500;
const MAX_ROWS = 200;
const PREVIEW_CHARACTERS = 100;

type Source = { exchange: string } | { queue: string };
type Numbered = TailedMessage & { number: number };

/** What has arrived since the list was cleared. */
interface Log {
  /** Newest first. */
  rows: Numbered[];
  received: number;
  skipped: number;
  /** When an unknown number of messages was last missed. */
  interruptedAt?: number;
}

const EMPTY: Log = { rows: [], received: 0, skipped: 0 };

function append(log: Log, batch: TailBatch, isInterrupted: boolean): Log {
  const added = batch.messages.map((message, i) => ({ ...message, number: log.received + i + 1 }));
  return {
    rows: [...added.reverse(), ...log.rows].slice(0, MAX_ROWS),
    received: log.received + added.length,
    skipped: log.skipped + batch.skipped,
    interruptedAt: isInterrupted ? Date.now() : log.interruptedAt,
  };
}

/** Polls while `running`. Pausing keeps the list, and another `request` clears it. */
function useTail(vhost: string, request: object) {
  const [running, setRunning] = useState(false);
  const [log, setLog] = useState(EMPTY);
  const [status, setStatus] = useState<{ unreachable?: string[]; error?: string }>({});
  const key = JSON.stringify([vhost, request]);
  const viewer = useMemo(() => ({ id: String(Math.random()), hasPolled: false }), [key]);
  const current = useRef(viewer);
  current.current = viewer;
  useEffect(() => setLog(EMPTY), [viewer]);

  useEffect(() => {
    if (!running) return;
    let timer: number | undefined;
    let isStopped = false;
    const poll = async () => {
      try {
        const body = { id: viewer.id, ...request };
        const batch = await send<TailBatch>("POST", path`tail/${vhost}`, body);
        // A response that arrives after a pause has messages that no later one repeats.
        if (current.current !== viewer) return;
        const isInterrupted =
          (viewer.hasPolled && batch.started_nodes.length > 0) ||
          batch.unreachable_nodes.length > 0;
        viewer.hasPolled = true;
        setLog((log) => append(log, batch, isInterrupted));
        if (!isStopped) setStatus({ unreachable: batch.unreachable_nodes });
      } catch (error) {
        if (current.current !== viewer) return;
        setStatus({ error: (error as Error).message });
        if (error instanceof ApiError && error.status >= 400 && error.status < 500)
          return setRunning(false);
        setLog((log) => ({ ...log, interruptedAt: Date.now() }));
      }
      if (!isStopped) timer = setTimeout(poll, POLL_MS);
    };
    setStatus({});
    void poll();
    return () => {
      isStopped = true;
      clearTimeout(timer);
    };
  }, [running, viewer]);

  return { running, setRunning, log, clear: () => setLog(EMPTY), ...status };
}

/** Shows the messages that pass through an exchange or are routed to a queue. */
export function Live({ vhost, source }: { vhost: string; source: Source }) {
  const { params } = route.use();
  const filters = Object.fromEntries(FILTERS.map((key) => [key, params.get(key) || undefined]));
  const tail = useTail(vhost, { ...source, ...filters });
  const { running, log, unreachable, error } = tail;
  const [open, setOpen] = useState<string>();
  useEffect(() => {
    if (running) setOpen(undefined);
  }, [running]);
  const field = (name: string) => ({ name, defaultValue: filters[name] ?? "", maxLength: 255 });
  const state = !running ? "Not watching" : unreachable ? "Watching" : "Connecting";

  return (
    <>
      <form
        class="search"
        role="search"
        onSubmit={(event) => {
          event.preventDefault();
          const values = new Values(event.currentTarget);
          setParams(Object.fromEntries(FILTERS.map((key) => [key, values.text(key)])));
          tail.setRunning(true);
        }}
      >
        <Row>
          <Input label="Routing key pattern" placeholder="orders.#" {...field("routing_key")} />
          <Input label="Body contains" {...field("body")} />
          <Input label="Header name" {...field("header")} />
          <Input label="Header contains" {...field("header_value")} />
        </Row>
        <div class="actions">
          <button class="primary">{running ? "Apply filter" : "Start"}</button>
          <button type="button" disabled={!running} onClick={() => tail.setRunning(false)}>
            Pause
          </button>
          <button type="button" class="quiet" onClick={tail.clear}>
            Clear
          </button>
        </div>
      </form>
      {error && <Notice tone="bad">Cannot watch: {visible(error)}</Notice>}
      {running && !!unreachable?.length && (
        <Notice tone="warn">No response from {visible(unreachable.join(", "))}.</Notice>
      )}
      {log.interruptedAt && (
        <Notice tone="warn">
          Watching was interrupted, so messages before {dateTime(log.interruptedAt)} may be missing.
        </Notice>
      )}
      {log.skipped > 0 && (
        <Notice tone="warn">
          Skipped {plural(log.skipped, "message")} to keep up. A narrower filter skips fewer.
        </Notice>
      )}
      <div class="listing">
        <div class="toolbar">
          <span role="status">
            <Status tone={state === "Watching" ? "good" : "idle"}>{state}</Status>
          </span>
          <span class="muted">
            Received {plural(log.received, "message")}
            {log.received > MAX_ROWS && `, of which the latest ${MAX_ROWS} are shown`}.
          </span>
        </div>
        <DataTable<Numbered>
          label="live messages"
          isFiltered
          rows={log.rows}
          hint={
            running
              ? "Messages appear here as they pass, newest first."
              : "Start watching to see new messages. They are not consumed or changed."
          }
          detail={(row) => String(row.number) === open && <Expanded vhost={vhost} row={row} />}
          columns={[
            {
              title: "Number",
              cell: ({ number }) => (
                <Disclosure
                  id={String(number)}
                  open={open}
                  setOpen={(id) => {
                    // New rows would push the open one out of the list.
                    if (id) tail.setRunning(false);
                    setOpen(id);
                  }}
                >
                  <span class="visually-hidden">Message </span>
                  {number}
                </Disclosure>
              ),
            },
            { title: "Time", cell: ({ time }) => new Date(time).toLocaleTimeString() },
            { title: "Routing key", cell: (row) => <Name of={row.routing_key} /> },
            "exchange" in source
              ? { title: "Routed to", cell: (row) => <Targets vhost={vhost} row={row} /> }
              : { title: "Exchange", cell: (row) => <Name of={row.exchange || "(default)"} /> },
            {
              title: "Body",
              cell: ({ payload, payload_encoding }) =>
                payload_encoding === "base64" ? (
                  <span class="muted">Binary</span>
                ) : (
                  <code class="preview">
                    <Name of={payload.slice(0, PREVIEW_CHARACTERS).replace(/\s+/g, " ")} />
                  </code>
                ),
            },
            numeric("Size", (row) => bytes(row.payload_bytes)),
          ]}
        />
      </div>
    </>
  );
}

function Targets({ vhost, row }: { vhost: string; row: TailedMessage }) {
  if (row.queue_count === 0) return <Status tone="warn">Unroutable</Status>;
  const more = row.queue_count - row.queues.length;
  return (
    <ul class="pairs">
      {row.queues.map((name) => (
        <li>
          <QueueLink vhost={vhost} name={name} />
        </li>
      ))}
      {more > 0 && <li class="muted">and {count(more)} more</li>}
    </ul>
  );
}

function Expanded({ vhost, row }: { vhost: string; row: Numbered }) {
  const message = useMemo(() => ({ ...row, redelivered: false }), [row]);
  return (
    <div class="section">
      {row.headers_omitted && <Notice tone="warn">The headers are too large to show.</Notice>}
      {row.connection && (
        <p>
          Published by {visible(row.user ?? "")} on {visible(row.connection)}.
        </p>
      )}
      <MessageView vhost={vhost} title={`Message ${row.number}`} message={message} />
    </div>
  );
}
