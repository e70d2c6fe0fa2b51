import { send } from "../api/client";
import type { Binding } from "../api/types";
import { path } from "../lib/router";
import { rowActions, type Columns } from "../ui/DataTable";
import { Action, Confirm, FormDialog } from "../ui/dialog";
import { Input, Row, Select } from "../ui/fields";
import type { Values } from "../ui/Form";
import { readTable, TableEditor } from "../ui/TableEditor";
import { Badges, Name, Pairs } from "../ui/text";
import { ExchangeLink, QueueLink } from "./links";
import { VhostSelect } from "./selects";
import { BINDING_ARGUMENTS } from "./suggestions";

type Ends = Record<"vhost" | "source" | "destination" | "destination_type", string>;

const bindingsPath = ({ vhost, source, destination_type, destination }: Ends) =>
  path`bindings/${vhost}/e/${source}/${destination_type.charAt(0)}/${destination}`;

export const BINDING_COLUMNS: Columns<Binding> = [
  {
    title: "Source",
    sort: "source",
    cell: (row) => <ExchangeLink vhost={row.vhost} name={row.source} />,
  },
  {
    title: "Routing key",
    sort: "routing_key",
    cell: (row) => (
      <code>
        <Name of={row.routing_key} />
      </code>
    ),
  },
  {
    title: "Destination",
    sort: "destination",
    cell: ({ vhost, destination, destination_type }) =>
      destination_type === "queue" ? (
        <QueueLink vhost={vhost} name={destination} />
      ) : (
        <>
          <ExchangeLink vhost={vhost} name={destination} /> <Badges of={["exchange"]} />
        </>
      ),
  },
  { title: "Arguments", search: ["arguments"], cell: (row) => <Pairs of={row.arguments} /> },
  rowActions((row) => row.source !== "" && <Unbind binding={row} />),
];

function Unbind({ binding }: { binding: Binding }) {
  // A browser would resolve the segment "..", and the broker decodes the key twice.
  const key = binding.properties_key.replaceAll(".", "%2E");
  const url = `${bindingsPath(binding)}/${encodeURIComponent(key)}`;
  return (
    <Confirm
      inRow
      label="Unbind"
      title="Remove this binding?"
      done="Binding removed"
      onSubmit={() => send("DELETE", url)}
    >
      <p>
        Messages from{" "}
        <strong>
          <Name of={binding.source} />
        </strong>{" "}
        will no longer reach{" "}
        <strong>
          <Name of={binding.destination} />
        </strong>{" "}
        through this binding
        {binding.routing_key && (
          <>
            {" "}
            with the key{" "}
            <code>
              <Name of={binding.routing_key} />
            </code>
          </>
        )}
        . An auto-delete exchange is deleted with its last binding.
      </p>
    </Confirm>
  );
}

/** Asks for the parts of a binding that are not given. */
export function AddBinding(given: Partial<Ends>) {
  const bind = (values: Values) => {
    const end = (key: keyof Ends) => given[key] ?? values.text(key);
    const url = bindingsPath({
      vhost: end("vhost"),
      source: end("source"),
      destination: end("destination"),
      destination_type: end("destination_type"),
    });
    return send("POST", url, {
      routing_key: values.text("routing_key"),
      arguments: readTable(values, "arguments"),
    });
  };
  return (
    <Action
      label="Add binding"
      kind={given.vhost ? undefined : "primary"}
      dialog={
        <FormDialog title="Add a binding" submit="Bind" done="Binding added" onSubmit={bind}>
          {!given.vhost && <VhostSelect />}
          {!given.source && <Input label="Source exchange" name="source" required />}
          {!given.destination && (
            <Row>
              <Input label="Destination" name="destination" required />
              <Select
                label="Destination type"
                name="destination_type"
                choices={["queue", "exchange"]}
              />
            </Row>
          )}
          <Input label="Routing key" name="routing_key" />
          <TableEditor label="Arguments" name="arguments" suggestions={BINDING_ARGUMENTS} />
        </FormDialog>
      }
    />
  );
}
