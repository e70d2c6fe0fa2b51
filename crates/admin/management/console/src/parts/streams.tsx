import { send } from "../api/client";
import { useResource } from "../api/resource";
import type { ConsumerOffset, Queue } from "../api/types";
import { age, bytes, count, dateTime, valueText } from "../lib/format";
import { path, withQuery } from "../lib/router";
import { numeric, rowActions } from "../ui/DataTable";
import { Action, Confirm, FormDialog } from "../ui/dialog";
import { Input } from "../ui/fields";
import type { Values } from "../ui/Form";
import { Facts, Section, Stats } from "../ui/layout";
import { FilteredTable } from "../ui/Listing";
import { Loaded } from "../ui/Loaded";
import { Name } from "../ui/text";
import { NodeLink, QueueLink, queuePath, useScope } from "./links";
import { QueueState } from "./QueueState";

const FIELDS = [
  "name",
  "vhost",
  "type",
  "state",
  "node",
  "members",
  "online",
  "messages",
  "message_bytes",
  "next_offset",
  "consumers",
  "max_lag",
];

const offsetPath = (stream: Queue, name: string) => queuePath(stream) + path`/offsets/${name}`;

/** The API cannot filter by type, so this reads all queues of the selected virtual hosts. */
export function StreamList() {
  const { url, vhostColumn } = useScope("queues");
  const queues = useResource<Queue[]>(withQuery(url, { columns: FIELDS.join() }));
  return (
    <Loaded from={queues}>
      {(queues) => (
        <FilteredTable<Queue>
          label="streams"
          rows={queues.filter(({ type }) => type === "stream")}
          hint="Declare a queue of the type stream, here or from a client."
          columns={[
            { title: "Name", cell: (stream) => <QueueLink {...stream} /> },
            vhostColumn,
            { title: "State", cell: (stream) => <QueueState queue={stream} /> },
            { title: "Leader", cell: (stream) => <NodeLink name={stream.node} /> },
            numeric("Retained", (stream) => count(stream.messages)),
            numeric("Size", (stream) => bytes(stream.message_bytes)),
            numeric("Next offset", (stream) => count(stream.next_offset)),
            numeric("Consumers", (stream) => count(stream.consumers)),
            numeric("Highest lag", (stream) => count(stream.max_lag)),
          ]}
        />
      )}
    </Loaded>
  );
}

export function StreamCounts({ stream }: { stream: Queue }) {
  return (
    <Stats
      of={{
        Retained: count(stream.messages),
        Size: bytes(stream.message_bytes),
        "First offset": count(stream.first_offset),
        "Next offset": count(stream.next_offset),
        Consumers: count(stream.consumers),
        "Highest lag": count(stream.max_lag),
      }}
    />
  );
}

/** Shows each configured value with its source, because the API does not report the effective one. */
export function Retention({ stream }: { stream: Queue }) {
  const limit = (key: string, format: (value: unknown) => string) => {
    const values = [
      [stream.effective_policy_definition?.[key], "policy"],
      [stream.arguments?.[`x-${key}`], "argument"],
    ].flatMap(([value, source]) => (value === undefined ? [] : `${format(value)} (${source})`));
    return <Name of={values.join(", ") || "Unlimited"} />;
  };
  return (
    <Section title="Retention">
      <Facts
        of={{
          "Maximum age": limit("max-age", valueText),
          "Maximum size": limit("max-length-bytes", (value) => bytes(Number(value))),
          "Oldest message": age(stream.first_timestamp),
          Segments: count(stream.segments),
        }}
      />
    </Section>
  );
}

/** Lists tracked offsets. It is not polled, because listing can wake a hibernating stream. */
export function TrackedOffsets({ stream }: { stream: Queue }) {
  const offsets = useResource<ConsumerOffset[]>(`${queuePath(stream)}/offsets`, { poll: false });
  return (
    <Section
      title="Tracked offsets"
      actions={<Action label="Add offset" dialog={<SetOffset stream={stream} />} />}
    >
      <Loaded from={offsets}>
        {(rows) => (
          <FilteredTable<ConsumerOffset>
            label="tracked offsets"
            rows={rows}
            hint="Consumers with the argument x-stream-automatic-offset-tracking appear here."
            note={`As of ${dateTime(offsets.loadedAt)}.`}
            columns={[
              { title: "Consumer tag", cell: (row) => <Name of={row.name} /> },
              numeric("Offset", (row) => count(row.offset)),
              numeric("Lag", (row) => count(row.lag)),
              rowActions((row) => (
                <>
                  <Action
                    label="Set"
                    kind="quiet"
                    dialog={<SetOffset stream={stream} tracked={row} />}
                  />
                  <DeleteOffset stream={stream} tracked={row} />
                </>
              )),
            ]}
          />
        )}
      </Loaded>
    </Section>
  );
}

function SetOffset({ stream, tracked }: { stream: Queue; tracked?: ConsumerOffset }) {
  const save = (values: Values) =>
    send("PUT", offsetPath(stream, tracked?.name ?? values.text("name")), {
      offset: Number(values.text("offset")),
    });
  return (
    <FormDialog title="Set a tracked offset" submit="Save" done="Offset saved" onSubmit={save}>
      <p>
        The next subscription of{" "}
        {tracked ? (
          <strong>
            <Name of={tracked.name} />
          </strong>
        ) : (
          "this consumer"
        )}{" "}
        starts at this offset. Stop the consumer first, or it will move the offset forwards again.
      </p>
      {!tracked && (
        <Input label="Consumer tag" name="name" required hint="Replaces the offset of this tag." />
      )}
      <Input
        label="Offset"
        name="offset"
        type="number"
        min={0}
        max={Number.MAX_SAFE_INTEGER}
        required
        defaultValue={tracked && String(tracked.offset)}
        hint={`The first offset is ${count(stream.first_offset)}, and the next one ${count(stream.next_offset)}.`}
      />
    </FormDialog>
  );
}

function DeleteOffset({ stream, tracked }: { stream: Queue; tracked: ConsumerOffset }) {
  return (
    <Confirm
      inRow
      label="Delete"
      title="Delete this tracked offset?"
      done="Offset deleted"
      onSubmit={() => send("DELETE", offsetPath(stream, tracked.name))}
    >
      <p>
        <strong>
          <Name of={tracked.name} />
        </strong>{" "}
        will lose its position. Its next subscription starts where its x-stream-offset argument
        says, by default with the next new message.
      </p>
    </Confirm>
  );
}
