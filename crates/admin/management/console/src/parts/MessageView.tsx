import type { ComponentChildren } from "preact";
import { useMemo, useState } from "preact/hooks";
import type { Table } from "../api/shapes";
import type { FetchedMessage } from "../api/types";
import { bytes, dateTime, valueText } from "../lib/format";
import { prettyJson } from "../lib/json";
import { DataTable, numeric } from "../ui/DataTable";
import { Facts } from "../ui/layout";
import { Badges, Name, Pairs } from "../ui/text";
import { ExchangeLink, QueueLink } from "./links";

interface Props {
  vhost: string;
  title: string;
  message: FetchedMessage;
  actions?: ComponentChildren;
}

/** A message with its properties, dead-letter history and payload. */
export function MessageView({ vhost, title, message, actions }: Props) {
  const {
    payload,
    payload_bytes,
    payload_encoding,
    properties: { headers = {}, ...properties },
  } = message;
  const { "x-death": deaths, ...otherHeaders } = headers;
  const isBinary = payload_encoding === "base64";
  const [raw, setRaw] = useState(false);
  const pretty = useMemo(() => (isBinary ? undefined : prettyJson(payload)), [message]);
  const received = useMemo(
    () => (isBinary ? atob(payload).length : new Blob([payload]).size),
    [message],
  );

  return (
    <article class="card padded message">
      <header>
        <h3>{title}</h3>
        <Badges
          of={[
            bytes(payload_bytes),
            isBinary && "base64",
            received < payload_bytes && `first ${bytes(received)} shown`,
            message.redelivered && "redelivered",
          ]}
        />
        <div class="actions">
          {pretty && (
            <button class="quiet" onClick={() => setRaw(!raw)}>
              {raw ? "Show formatted" : "Show raw"}
            </button>
          )}
          {actions}
        </div>
      </header>
      <Facts
        of={{
          Exchange: <ExchangeLink vhost={vhost} name={message.exchange} />,
          "Routing key": <Name of={message.routing_key} />,
          Properties: <Pairs of={properties} />,
          Headers: <Pairs of={isTables(deaths) ? otherHeaders : headers} />,
        }}
      />
      {isTables(deaths) && <Deaths vhost={vhost} deaths={deaths} />}
      <pre tabIndex={0}>
        {(!raw && pretty) || payload || <span class="muted">Empty payload</span>}
      </pre>
    </article>
  );
}

const isTables = (value: unknown): value is Table[] =>
  Array.isArray(value) &&
  value.length > 0 &&
  value.every((item) => item && typeof item === "object");

/** The entries of `x-death`, the latest first. */
export function deathsOf({ properties }: FetchedMessage) {
  const deaths = properties.headers?.["x-death"];
  return isTables(deaths) ? deaths : undefined;
}

/** A publisher can set `x-death` to anything, so no field has a known type. */
function Deaths({ vhost, deaths }: { vhost: string; deaths: Table[] }) {
  const text = (value: unknown) => [value ?? ""].flat().map(valueText).join(", ");
  return (
    <DataTable<Table>
      label="dead-letter history"
      rows={deaths}
      columns={[
        {
          title: "Dead-lettered from",
          cell: (death) => <QueueLink vhost={vhost} name={text(death.queue)} />,
        },
        { title: "Reason", cell: (death) => <Name of={text(death.reason)} /> },
        {
          title: "Exchange",
          cell: (death) => <ExchangeLink vhost={vhost} name={text(death.exchange)} />,
        },
        { title: "Routing keys", cell: (death) => <Name of={text(death["routing-keys"])} /> },
        {
          title: "Time",
          cell: ({ time }) =>
            typeof time === "number" ? dateTime(time * 1000) : <Name of={text(time)} />,
        },
        numeric("Count", (death) => <Name of={text(death.count)} />),
      ]}
    />
  );
}
