import { send } from "../api/client";
import type { Scoped } from "../api/shapes";
import { Action, FormDialog } from "../ui/dialog";
import { Check, Input, Row, Select, TextArea } from "../ui/fields";
import type { Values } from "../ui/Form";
import { readTable, TableEditor } from "../ui/TableEditor";
import { exchangePath } from "./links";
import { DELAY_HEADERS, MESSAGE_PROPERTIES } from "./suggestions";

const PROPERTIES = [
  ...MESSAGE_PROPERTIES.map(([key]) => key),
  ...["app_id", "cluster_id", "content_encoding", "delivery_mode", "user_id"],
];

interface Props {
  exchange: Scoped;
  /** Fixes the key, to publish to one queue through the default exchange. */
  routingKey?: string;
  /** Whether the exchange is a delayed exchange. */
  delayed?: boolean;
}

export function Publish({ exchange, routingKey, delayed }: Props) {
  const publish = async (values: Values) => {
    const delay = values.text("delay");
    const properties = readTable(values, "properties");
    // The API ignores other keys, as RabbitMQ's does.
    const unknown = Object.keys(properties).find((key) => !PROPERTIES.includes(key));
    if (unknown)
      throw new Error(`"${unknown}" is not one of the properties ${PROPERTIES.join(", ")}.`);
    const { routed } = await send<{ routed: boolean }>(
      "POST",
      `${exchangePath(exchange)}/publish`,
      {
        routing_key: routingKey ?? values.text("routing_key"),
        payload: values.text("payload"),
        payload_encoding: values.text("encoding"),
        properties: {
          delivery_mode: values.has("persistent") ? 2 : 1,
          ...properties,
          headers: { ...readTable(values, "headers"), ...(delay && { "x-delay": Number(delay) }) },
        },
      },
    );
    if (!routed) throw new Error("The message was not routed to any queue, and was dropped.");
  };
  return (
    <Action
      label="Publish"
      kind="primary"
      dialog={
        <FormDialog
          title="Publish a message"
          submit="Publish"
          done="Message published"
          onSubmit={publish}
        >
          <Row>
            <Input
              label="Routing key"
              name="routing_key"
              defaultValue={routingKey}
              readOnly={routingKey !== undefined}
            />
            <Select
              label="Encoding"
              name="encoding"
              choices={[
                ["string", "Text"],
                ["base64", "Base64"],
              ]}
            />
          </Row>
          {delayed && (
            <Input
              label="Delay (ms)"
              name="delay"
              type="number"
              min={0}
              hint="Sets the x-delay header. Without a delay, the message is routed at once."
            />
          )}
          <TextArea label="Payload" name="payload" />
          <Check label="Persistent" name="persistent" initial />
          <TableEditor label="Headers" name="headers" suggestions={delayed ? DELAY_HEADERS : []} />
          <TableEditor label="Properties" name="properties" suggestions={MESSAGE_PROPERTIES} />
        </FormDialog>
      }
    />
  );
}
