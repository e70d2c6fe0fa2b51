import { send } from "../api/client";
import type { Scoped } from "../api/types";
import { Action, FormDialog } from "../ui/dialog";
import { Check, Input, Row, Select, TextArea } from "../ui/fields";
import type { Values } from "../ui/Form";
import { readTable, TableEditor } from "../ui/TableEditor";
import { exchangePath } from "./links";
import { MESSAGE_PROPERTIES } from "./suggestions";

/** `routingKey` fixes the key, to publish to one queue through the default exchange. */
export function Publish({ exchange, routingKey }: { exchange: Scoped; routingKey?: string }) {
  const publish = async (values: Values) => {
    const { routed } = await send<{ routed: boolean }>(
      "POST",
      `${exchangePath(exchange)}/publish`,
      {
        routing_key: routingKey ?? values.text("routing_key"),
        payload: values.text("payload"),
        payload_encoding: values.text("encoding"),
        properties: {
          delivery_mode: values.has("persistent") ? 2 : 1,
          ...readTable(values, "properties"),
          headers: readTable(values, "headers"),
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
          <TextArea label="Payload" name="payload" />
          <Check label="Persistent" name="persistent" initial />
          <TableEditor label="Headers" name="headers" />
          <TableEditor label="Properties" name="properties" suggestions={MESSAGE_PROPERTIES} />
        </FormDialog>
      }
    />
  );
}
