import { useState } from "preact/hooks";
import { declare } from "../api/client";
import type { Queue } from "../api/types";
import { count, rate } from "../lib/format";
import { Copies, COPY_FIELDS } from "../parts/Copies";
import { isRetainedStore, NodeLink, QueueLink, queuePath, useScope } from "../parts/links";
import { QueueState } from "../parts/QueueState";
import { VhostSelect } from "../parts/selects";
import { StreamList } from "../parts/streams";
import { CLASSIC_ARGUMENTS, QUORUM_ARGUMENTS, STREAM_ARGUMENTS } from "../parts/suggestions";
import { numeric } from "../ui/DataTable";
import { Action, FormDialog } from "../ui/dialog";
import { Check, NameInput, Row, Select } from "../ui/fields";
import type { Values } from "../ui/Form";
import { Page, Tabs } from "../ui/layout";
import { Listing } from "../ui/Listing";
import { readTable, TableEditor } from "../ui/TableEditor";
import { Badges, Name } from "../ui/text";

const PUBLISH_RATE = "message_stats.publish_details.rate";
const DELIVER_RATE = "message_stats.deliver_get_details.rate";
const FIELDS = [
  "name",
  "vhost",
  "type",
  "state",
  "node",
  ...COPY_FIELDS,
  "policy",
  "durable",
  "auto_delete",
  "exclusive",
  "paused",
  "delayed_exchange",
  "consumers",
  "messages_ready",
  "messages_unacknowledged",
  "messages_delayed",
  "messages_dlx",
  PUBLISH_RATE,
  DELIVER_RATE,
];

export function Queues() {
  return (
    <Page
      title="Queues"
      actions={<Action label="Declare queue" kind="primary" dialog={<Declare />} />}
    >
      <Tabs
        tabs={[
          { id: "all", label: "All types", content: <QueueList /> },
          { id: "streams", label: "Streams", content: <StreamList /> },
        ]}
      />
    </Page>
  );
}

function QueueList() {
  const { url, vhostColumn } = useScope("queues");
  return (
    <Listing<Queue>
      url={url}
      label="queues"
      fields={FIELDS}
      hint="Declare a queue here or from a client."
      columns={[
        { title: "Name", sort: "name", cell: (queue) => <QueueLink {...queue} /> },
        vhostColumn,
        {
          title: "Type and policy",
          sort: "type",
          search: ["type", "policy"],
          cell: (queue) => (
            <>
              <QueueBadges queue={queue} />
              {queue.policy && (
                <small>
                  <Name of={queue.policy} to="policies" />
                </small>
              )}
            </>
          ),
        },
        { title: "State", sort: "state", cell: (queue) => <QueueState queue={queue} /> },
        { title: "Node", sort: "node", cell: (queue) => <NodeLink name={queue.node} /> },
        { title: "Copies", cell: (queue) => <Copies queue={queue} /> },
        numeric("Ready", (queue) => <Waiting queue={queue} />, "messages_ready"),
        numeric(
          "Unacked",
          (queue) => count(queue.messages_unacknowledged),
          "messages_unacknowledged",
        ),
        numeric("Consumers", (queue) => count(queue.consumers), "consumers"),
        numeric(
          "Publish",
          (queue) => rate(queue.message_stats?.publish_details?.rate),
          PUBLISH_RATE,
        ),
        numeric(
          "Deliver",
          (queue) => rate(queue.message_stats?.deliver_get_details?.rate),
          DELIVER_RATE,
        ),
      ]}
    />
  );
}

/** A queue without ready messages need not be empty. */
function Waiting({ queue }: { queue: Queue }) {
  const { messages_ready, messages_delayed, messages_dlx, delayed_exchange } = queue;
  return (
    <>
      {count(messages_ready)}
      {!!messages_delayed && <small>+{count(messages_delayed)} delayed</small>}
      {!!messages_dlx && (
        <small>
          +{count(messages_dlx)} {delayed_exchange ? "due" : "dead-lettered"}
        </small>
      )}
    </>
  );
}

export function QueueBadges({ queue }: { queue: Queue }) {
  return (
    <Badges
      of={[
        queue.type,
        !!queue.paused && "paused",
        !!queue.delayed_exchange && "delay queue",
        isRetainedStore(queue) && "retained messages",
        !!queue.arguments?.["x-journal"] && "journal",
        !queue.durable && "transient",
        queue.exclusive && "exclusive",
        queue.auto_delete && "auto-delete",
      ]}
    />
  );
}

const REPLICATED_ARGUMENTS = new Map([
  ["quorum", QUORUM_ARGUMENTS],
  ["stream", STREAM_ARGUMENTS],
]);

function Declare() {
  const [type, setType] = useState("");
  const isReplicated = REPLICATED_ARGUMENTS.has(type);
  const submit = (values: Values) =>
    declare(queuePath({ vhost: values.text("vhost"), name: values.text("name") }), {
      durable: isReplicated || values.has("durable"),
      auto_delete: values.has("auto_delete"),
      arguments: { ...(type && { "x-queue-type": type }), ...readTable(values, "arguments") },
    });
  return (
    <FormDialog title="Declare a queue" submit="Declare" done="Queue declared" onSubmit={submit}>
      <NameInput />
      <Row>
        <VhostSelect />
        <Select
          label="Type"
          name="type"
          choices={[["", "Virtual host default"], "classic", "quorum", "stream"]}
          onChange={setType}
        />
      </Row>
      {!isReplicated && (
        <Row>
          <Check label="Durable" name="durable" initial />
          <Check label="Delete after the last consumer" name="auto_delete" />
        </Row>
      )}
      <TableEditor
        label="Arguments"
        name="arguments"
        suggestions={REPLICATED_ARGUMENTS.get(type) ?? CLASSIC_ARGUMENTS}
      />
    </FormDialog>
  );
}
