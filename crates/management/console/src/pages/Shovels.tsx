import { useState } from "preact/hooks";
import { exists, send } from "../api/client";
import { can } from "../api/session";
import type { Scoped } from "../api/shapes";
import type { Shovel } from "../api/types";
import { count, visible } from "../lib/format";
import { path } from "../lib/router";
import { NodeLink, State, useScope } from "../parts/links";
import { useNames, VhostSelect } from "../parts/selects";
import { numeric, rowActions } from "../ui/DataTable";
import { Action, Confirm, FormDialog } from "../ui/dialog";
import { Input, Row, Select } from "../ui/fields";
import type { Values } from "../ui/Form";
import { Page } from "../ui/layout";
import { Listing } from "../ui/Listing";
import { Name } from "../ui/text";

/** The prefix of an endpoint's keys, in both the definition and the status. */
type Side = "src" | "dest";

const shovelPath = ({ vhost, name }: Scoped) => path`shovels/vhost/${vhost}/${name}`;

export function Shovels() {
  const { url, vhostColumn } = useScope("shovels");
  return (
    <Page
      title="Shovels"
      actions={can("policymaker") && <Action label="Add shovel" kind="primary" dialog={<Add />} />}
    >
      <Listing<Shovel>
        url={url}
        label="shovels"
        hint="A shovel continuously moves messages to a queue or exchange, in this cluster or on another broker."
        columns={[
          { title: "Name", sort: "name", cell: (row) => <Name of={row.name} /> },
          vhostColumn,
          {
            title: "State",
            sort: "state",
            kind: "prose",
            cell: (row) => <ShovelState shovel={row} />,
          },
          { title: "Source", cell: (row) => <Endpoint shovel={row} side="src" /> },
          { title: "Destination", cell: (row) => <Endpoint shovel={row} side="dest" /> },
          { title: "Node", sort: "node", cell: (row) => <NodeLink name={row.node} /> },
          numeric("Forwarded", (row) => count(row.forwarded), "forwarded"),
          numeric("Pending", (row) => count(row.pending), "pending"),
          numeric("Remaining", (row) =>
            typeof row.remaining === "string" ? "Unlimited" : count(row.remaining),
          ),
          can("policymaker") &&
            rowActions((row) => (
              <>
                <Action label="Restart" kind="quiet" dialog={<Restart shovel={row} />} />
                <Delete shovel={row} />
              </>
            )),
        ]}
      />
    </Page>
  );
}

function ShovelState({ shovel: { state, blocked_status, reason } }: { shovel: Shovel }) {
  return (
    <>
      <State of={state === "running" && blocked_status === "blocked" ? "blocked" : state} />
      {reason && <small>{visible(reason)}</small>}
    </>
  );
}

function Endpoint({ shovel, side }: { shovel: Shovel; side: Side }) {
  const queue = shovel[`${side}_queue`];
  const exchange = shovel[`${side}_exchange`];
  const key = shovel[`${side}_exchange_key`];
  return (
    <>
      <span class="muted">{queue ? "Queue" : "Exchange"}</span>{" "}
      <Name of={queue ?? (exchange === "" ? "(default)" : (exchange ?? "(unchanged)"))} />
      {key && (
        <small>
          Routing key <Name of={key} />
        </small>
      )}
      <small>
        <Name of={shovel[`${side}_uri`]} />
      </small>
    </>
  );
}

function Add() {
  const [deleteAfter, setDeleteAfter] = useState("never");
  const save = async (values: Values) => {
    const url = path`parameters/shovel/${values.text("vhost")}/${values.text("name")}`;
    if (await exists(url)) throw new Error("A shovel with this name already exists.");
    await send("PUT", url, {
      value: {
        ...readEndpoint(values, "src"),
        ...readEndpoint(values, "dest"),
        "src-prefetch-count": Number(values.text("prefetch")),
        "src-delete-after": deleteAfter === "count" ? Number(values.text("count")) : deleteAfter,
      },
    });
  };
  return (
    <FormDialog title="Add shovel" submit="Add" done="Shovel added" onSubmit={save}>
      <Row>
        <Input label="Name" name="name" required />
        <VhostSelect />
      </Row>
      <EndpointFields side="src" label="Source" />
      <EndpointFields side="dest" label="Destination" />
      <Row>
        <Input
          label="Prefetch"
          name="prefetch"
          type="number"
          min={1}
          max={65535}
          required
          defaultValue="1000"
          hint="The most messages in flight."
        />
        <Select
          label="Delete after"
          name="delete-after"
          choices={[
            ["never", "Never"],
            ["queue-length", "Initial queue length"],
            ["count", "A number of messages"],
          ]}
          onChange={setDeleteAfter}
        />
        {deleteAfter === "count" && (
          <Input label="Messages" name="count" type="number" min={1} required />
        )}
      </Row>
    </FormDialog>
  );
}

function EndpointFields({ side, label }: { side: Side; label: string }) {
  const [location, setLocation] = useState("local");
  const [kind, setKind] = useState("queue");
  const vhosts = useNames("vhosts");
  const isSource = side === "src";
  return (
    <>
      <Row>
        <Select
          label={label}
          name={`${side}-location`}
          choices={[
            ["local", "This cluster"],
            ["uri", "URI"],
          ]}
          onChange={setLocation}
        />
        {location === "local" ? (
          <Select
            label={`${label} virtual host`}
            name={`${side}-vhost`}
            choices={[["", "Same as the shovel"], ...vhosts]}
          />
        ) : (
          <Input
            label={`${label} URI`}
            name={`${side}-uri`}
            required
            placeholder="amqps://user:password@host/vhost"
          />
        )}
      </Row>
      <Row>
        <Select
          label={`${label} type`}
          name={`${side}-kind`}
          choices={[
            ["queue", "Queue"],
            ["exchange", "Exchange"],
          ]}
          onChange={setKind}
        />
        <Input
          label={`${label} ${kind}`}
          name={`${side}-name`}
          required
          hint={kind === "queue" ? "Declared if it is missing." : undefined}
        />
        {kind === "exchange" && (
          <Input
            label={isSource ? "Binding key" : "Routing key"}
            name={`${side}-key`}
            hint={isSource ? undefined : "If empty, messages keep theirs."}
          />
        )}
      </Row>
    </>
  );
}

/** The keys of a definition that `EndpointFields` describes. */
function readEndpoint(values: Values, side: Side) {
  const field = (name: string) => values.text(`${side}-${name}`);
  const vhost = field("vhost") || values.text("vhost");
  return {
    [`${side}-uri`]: field("location") === "uri" ? field("uri").trim() : path`amqp:///${vhost}`,
    [`${side}-${field("kind")}`]: field("name"),
    [`${side}-exchange-key`]: field("key") || undefined,
  };
}

function Restart({ shovel }: { shovel: Shovel }) {
  return (
    <FormDialog
      title="Restart this shovel?"
      submit="Restart"
      done="Shovel restarted"
      onSubmit={() => send("DELETE", `${shovelPath(shovel)}/restart`)}
    >
      <Consequences shovel={shovel} effect="will reconnect, and its counters will start again" />
    </FormDialog>
  );
}

function Delete({ shovel }: { shovel: Shovel }) {
  return (
    <Confirm
      inRow
      label="Delete"
      title="Delete this shovel?"
      done="Shovel deleted"
      onSubmit={() => send("DELETE", shovelPath(shovel))}
    >
      <Consequences shovel={shovel} effect="will stop, and its definition will be deleted" />
    </Confirm>
  );
}

function Consequences({ shovel, effect }: { shovel: Shovel; effect: string }) {
  return (
    <p>
      <strong>
        <Name of={shovel.name} />
      </strong>{" "}
      {effect}.{" "}
      {shovel.src_queue
        ? "Unconfirmed messages return to the source queue, and may also reach the destination."
        : "Messages from the source exchange that it has not forwarded yet will be lost."}
    </p>
  );
}
