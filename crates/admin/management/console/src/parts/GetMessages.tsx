import { useState } from "preact/hooks";
import { send } from "../api/client";
import { refreshAll } from "../api/resource";
import type { FetchedMessage, Queue } from "../api/types";
import { Input, Row, Select } from "../ui/fields";
import { Form, type Values } from "../ui/Form";
import { Empty, Notice, Section } from "../ui/layout";
import { queuePath } from "./links";
import { MessageView } from "./MessageView";

const MAX_PAYLOAD_BYTES = 50_000;

const MODES = [
  {
    id: "ack_requeue_true",
    label: "Requeue",
    effect:
      "The messages return to the queue, marked as redelivered. This may count towards a delivery limit.",
  },
  {
    id: "ack_requeue_false",
    label: "Acknowledge",
    effect: "The messages are removed from the queue and cannot be recovered.",
  },
  {
    id: "reject_requeue_false",
    label: "Reject",
    effect: "The messages are dead-lettered, or lost if the queue has no dead-letter exchange.",
  },
] as const;

/** Fetches messages as a consumer would. */
export function GetMessages({ queue }: { queue: Queue }) {
  const [modeId, setModeId] = useState<string>();
  const [messages, setMessages] = useState<FetchedMessage[]>();
  const mode = MODES.find(({ id }) => id === modeId) ?? MODES[0];
  const removes = mode !== MODES[0];
  const get = async (values: Values) => {
    setMessages(
      await send<FetchedMessage[]>("POST", `${queuePath(queue)}/get`, {
        count: Number(values.text("count")),
        ackmode: mode.id,
        encoding: values.text("encoding"),
        truncate: MAX_PAYLOAD_BYTES,
      }),
    );
    refreshAll();
  };
  return (
    <Section title="Get messages">
      <div class="card padded">
        <Form submit={removes ? "Get and remove" : "Get messages"} danger={removes} onSubmit={get}>
          <Row>
            <Input
              label="Messages"
              name="count"
              type="number"
              min={1}
              max={100}
              defaultValue="1"
              required
            />
            <Select
              label="Afterwards"
              name="ackmode"
              choices={MODES.map(({ id, label }) => [id, label])}
              onChange={setModeId}
            />
            <Select
              label="Encoding"
              name="encoding"
              choices={[
                ["auto", "Text if possible"],
                ["base64", "Base64"],
              ]}
            />
          </Row>
          <Notice tone={removes ? "warn" : "idle"}>{mode.effect}</Notice>
        </Form>
      </div>
      {messages?.length === 0 && (
        <Empty title={queue.paused ? "A paused queue delivers nothing" : "No messages are ready"} />
      )}
      {messages?.map((message, index) => (
        <MessageView vhost={queue.vhost} title={`Message ${index + 1}`} message={message} />
      ))}
    </Section>
  );
}
