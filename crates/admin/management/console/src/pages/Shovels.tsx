import { useState } from "preact/hooks";
import { exists, send } from "../api/client";
import { useResource } from "../api/resource";
import { can } from "../api/session";
import type { Scoped, Table } from "../api/shapes";
import type { Shovel } from "../api/types";
import { count, visible } from "../lib/format";
import { path } from "../lib/router";
import { NodeLink, State, useScope } from "../parts/links";
import { ConfirmRemoval } from "../parts/loss";
import { useNames, VhostSelect } from "../parts/selects";
import { numeric, rowActions } from "../ui/DataTable";
import { Action, FormDialog } from "../ui/dialog";
import { Input, NameInput, Row, Select } from "../ui/fields";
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
      actions={
        can("policymaker") && <Action label="Add shovel" kind="primary" dialog={<ShovelForm />} />
      }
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
            search: ["state", "blocked_status", "reason", "node"],
            sort: "state",
            kind: "prose",
            cell: (row) => <ShovelState shovel={row} />,
          },
          {
            title: "Source",
            search: ["src_queue", "src_exchange", "src_exchange_key", "src_uri"],
            cell: (row) => <Endpoint shovel={row} side="src" />,
          },
          {
            title: "Destination",
            search: ["dest_queue", "dest_exchange", "dest_exchange_key", "dest_uri"],
            cell: (row) => <Endpoint shovel={row} side="dest" />,
          },
          numeric(
            "Forwarded",
            (row) => (
              <>
                {count(row.forwarded)}
                {typeof row.remaining === "number" && <small>{count(row.remaining)} remain</small>}
              </>
            ),
            "forwarded",
          ),
          numeric("Pending", (row) => count(row.pending), "pending"),
          can("policymaker") &&
            rowActions((row) => (
              <>
                {row.type === "dynamic" && (
                  <Action label="Edit" kind="quiet" dialog={<Edit shovel={row} />} />
                )}
                <Action label="Restart" kind="quiet" dialog={<Restart shovel={row} />} />
                {row.type === "dynamic" && <Delete shovel={row} />}
              </>
            )),
        ]}
      />
    </Page>
  );
}

function ShovelState({ shovel: { state, blocked_status, reason, node } }: { shovel: Shovel }) {
  return (
    <>
      <State of={state === "running" && blocked_status === "blocked" ? "blocked" : state} />
      {node && (
        <small>
          on <NodeLink name={node} />
        </small>
      )}
      {reason && <small>{visible(reason)}</small>}
    </>
  );
}

function Endpoint({ shovel, side }: { shovel: Shovel; side: Side }) {
  const queue = shovel[`${side}_queue`];
  const exchange = shovel[`${side}_exchange`];
  const key = shovel[`${side}_exchange_key`];
  const uri = shovel[`${side}_uri`];
  const vhost = localVhost(uri);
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
        {vhost === undefined ? (
          <Name of={uri} />
        ) : (
          <>
            This cluster, <Name of={vhost} />
          </>
        )}
      </small>
    </>
  );
}

/** The virtual host of a URI without a host; `undefined` for other URIs. */
function localVhost(uri: unknown) {
  const match = /^amqp:\/\/(?:\/([^?]+))?$/.exec(String(uri));
  return match
    ? new URLSearchParams(`v=${match[1]?.replaceAll("+", "%2B") ?? "/"}`).get("v")!
    : undefined;
}

const definitionPath = ({ vhost, name }: Scoped) => path`parameters/shovel/${vhost}/${name}`;

function Edit({ shovel }: { shovel: Scoped }) {
  const { data, error } = useResource<{ value: Table }>(definitionPath(shovel), {
    poll: false,
    exact: true,
  });
  if (error)
    return (
      <FormDialog title="Edit shovel" submit="Close" onSubmit={async () => {}}>
        <p>Failed to load the definition. {visible(error.message)}</p>
      </FormDialog>
    );
  return data ? <ShovelForm shovel={shovel} old={data.value} /> : null;
}

/** Keeps the keys of `old` that the form does not offer. */
function ShovelForm({ shovel, old = {} }: { shovel?: Scoped; old?: Table }) {
  const limit = old["src-delete-after"] ?? old["delete-after"] ?? "never";
  const [deleteAfter, setDeleteAfter] = useState(typeof limit === "string" ? limit : "count");
  const save = async (values: Values) => {
    const target = shovel ?? { vhost: values.text("vhost"), name: values.text("name") };
    const url = definitionPath(target);
    if (!shovel && (await exists(url))) throw new Error("A shovel with this name already exists.");
    await send("PUT", url, {
      value: {
        ...old,
        ...readEndpoint(values, "src", target.vhost, old),
        ...readEndpoint(values, "dest", target.vhost, old),
        "prefetch-count": undefined,
        "delete-after": undefined,
        "src-prefetch-count": Number(values.text("prefetch")),
        "src-delete-after": deleteAfter === "count" ? Number(values.text("count")) : deleteAfter,
      },
    });
  };
  return (
    <FormDialog
      title={shovel ? "Edit shovel" : "Add shovel"}
      submit={shovel ? "Save" : "Add"}
      done="Shovel saved"
      onSubmit={save}
    >
      {shovel ? (
        <p>
          <strong>
            <Name of={shovel.name} />
          </strong>{" "}
          will restart, and run with your permissions.
        </p>
      ) : (
        <Row>
          <NameInput />
          <VhostSelect />
        </Row>
      )}
      <EndpointFields side="src" label="Source" old={old} />
      <EndpointFields side="dest" label="Destination" old={old} />
      <Row>
        <Input
          label="Prefetch"
          name="prefetch"
          type="number"
          min={1}
          max={65535}
          required
          defaultValue={String(old["src-prefetch-count"] ?? old["prefetch-count"] ?? 1000)}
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
          initial={deleteAfter}
          onChange={setDeleteAfter}
        />
        {deleteAfter === "count" && (
          <Input
            label="Messages"
            name="count"
            type="number"
            min={1}
            required
            defaultValue={typeof limit === "number" ? String(limit) : ""}
          />
        )}
      </Row>
    </FormDialog>
  );
}

/** Several URIs are separated by spaces. */
const uriText = (uris: unknown) => [uris ?? []].flat().join(" ");

function EndpointFields({ side, label, old }: { side: Side; label: string; old: Table }) {
  const text = (key: string) => uriText(old[`${side}-${key}`]);
  const vhost = text("uri") ? localVhost(text("uri")) : "";
  // Only administrators and the owner get the credentials and the query of a URI.
  const isRedacted = vhost === undefined && !can("administrator") && !/[@?]/.test(text("uri"));
  const [location, setLocation] = useState(vhost === undefined ? "uri" : "local");
  const [kind, setKind] = useState(text("uri") && !text("queue") ? "exchange" : "queue");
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
          initial={location}
          onChange={setLocation}
        />
        {location === "local" ? (
          <Select
            label={`${label} virtual host`}
            name={`${side}-vhost`}
            choices={[["", "Same as the shovel"], ...new Set([...vhosts, vhost || []].flat())]}
            initial={vhost}
          />
        ) : (
          <Input
            label={`${label} URI`}
            name={`${side}-uri`}
            required
            defaultValue={vhost === undefined && !isRedacted ? text("uri") : ""}
            hint={
              isRedacted
                ? `Enter ${text("uri")} again, with its credentials and options.`
                : undefined
            }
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
          initial={kind}
          onChange={setKind}
        />
        <Input
          label={`${label} ${kind}`}
          name={`${side}-name`}
          required={kind === "queue" || isSource}
          defaultValue={text("queue") || text("exchange")}
          hint={kind === "queue" ? "Declared if it is missing." : undefined}
        />
        {kind === "exchange" && (
          <Input
            label={isSource ? "Binding key" : "Routing key"}
            name={`${side}-key`}
            defaultValue={text("exchange-key")}
            hint={isSource ? undefined : "If empty, messages keep their routing key."}
          />
        )}
      </Row>
    </>
  );
}

/** The keys of a definition that `EndpointFields` describes. */
function readEndpoint(values: Values, side: Side, shovelVhost: string, old: Table) {
  const field = (name: string) => values.text(`${side}-${name}`);
  const oldUri = old[`${side}-uri`];
  const isLocal = field("location") === "local";
  const uris = isLocal
    ? [path`amqp:///${field("vhost") || shovelVhost}`]
    : field("uri").trim().split(/ +/);
  const isUnchanged = isLocal
    ? localVhost(uriText(oldUri)) === field("vhost")
    : uriText(oldUri) === field("uri");
  // An empty name or key differs from none, and the form cannot tell them apart.
  const optional = (key: string, value: string) =>
    value || (old[`${side}-${key}`] === "" ? "" : undefined);
  const isQueue = field("kind") === "queue";
  return {
    [`${side}-uri`]: isUnchanged ? oldUri : uris.length > 1 ? uris : uris[0],
    [`${side}-queue`]: isQueue ? field("name") : undefined,
    [`${side}-exchange`]: isQueue ? undefined : optional("exchange", field("name")),
    [`${side}-exchange-key`]: isQueue ? undefined : optional("exchange-key", field("key")),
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
    <ConfirmRemoval
      inRow
      label="Delete"
      title="Delete this shovel?"
      done="Shovel deleted"
      url={shovelPath(shovel)}
      scope="queues"
    >
      <Consequences shovel={shovel} effect="will stop, and its definition will be deleted" />
    </ConfirmRemoval>
  );
}

function Consequences({ shovel, effect }: { shovel: Shovel; effect: string }) {
  return (
    <p>
      <strong>
        <Name of={shovel.name} />
      </strong>{" "}
      {effect}. Unconfirmed messages return to the source queue, and may also reach the destination.
    </p>
  );
}
