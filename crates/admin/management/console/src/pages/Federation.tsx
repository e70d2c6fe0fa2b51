import { exists, send } from "../api/client";
import { useResource } from "../api/resource";
import { can } from "../api/session";
import type { Scoped, Table } from "../api/shapes";
import type { FederationLink } from "../api/types";
import { count, visible } from "../lib/format";
import { path } from "../lib/router";
import { exchangePath, NodeLink, queuePath, State, useScope } from "../parts/links";
import { ConfirmRemoval } from "../parts/loss";
import { VhostSelect } from "../parts/selects";
import { numeric, rowActions } from "../ui/DataTable";
import { Action, FormDialog } from "../ui/dialog";
import { Input, NameInput, Row } from "../ui/fields";
import type { Values } from "../ui/Form";
import { Page } from "../ui/layout";
import { Listing } from "../ui/Listing";
import { Name } from "../ui/text";

type Upstream = Scoped & { value: Table };

const upstreamPath = ({ vhost, name }: Scoped) =>
  path`parameters/federation-upstream/${vhost}/${name}`;

const uris = (upstream?: Upstream) => [upstream?.value["uri"] ?? []].flat().map(String);

/** An administrator gets the whole URI, which must not be on the screen. */
const address = (uri: string) => uri.replace(/\/\/[^/?]*@/, "//").replace(/\?.*/, "");

export function Federation() {
  const { url, vhostColumn } = useScope("federation-links");
  return (
    <Page title="Federation">
      <Listing<FederationLink>
        url={url}
        label="links"
        hint="A link starts when a policy with the key federation-upstream applies to an exchange or queue."
        columns={[
          {
            title: "Exchange or queue",
            search: ["exchange", "queue"],
            cell: ({ vhost, type, exchange, queue }) => {
              const name = exchange ?? queue ?? "";
              return (
                <>
                  <Name of={name} to={(exchange ? exchangePath : queuePath)({ vhost, name })} />
                  <small>{type}</small>
                </>
              );
            },
          },
          vhostColumn,
          {
            title: "Upstream",
            sort: "upstream",
            search: ["upstream", "uri"],
            cell: (row) => (
              <>
                <Name of={row.upstream} />
                <small>
                  <Name of={row.uri} />
                </small>
              </>
            ),
          },
          {
            title: "State",
            sort: "status",
            search: ["status", "error", "node"],
            kind: "prose",
            cell: (row) => <LinkState link={row} />,
          },
          numeric("Backlog", (row) => count(row.backlog), "backlog"),
          numeric("Forwarded", (row) => count(row.forwarded), "forwarded"),
          can("policymaker") &&
            rowActions((row) => (
              <Action label="Restart" kind="quiet" dialog={<Restart link={row} />} />
            )),
        ]}
      />
    </Page>
  );
}

function LinkState({ link: { status, error, notice, node } }: { link: FederationLink }) {
  return (
    <>
      <State of={status === "running" && error ? "blocked" : status} />
      {node && (
        <small>
          on <NodeLink name={node} />
        </small>
      )}
      {(error ?? notice) && <small>{visible(error ?? notice ?? "")}</small>}
    </>
  );
}

function Restart({ link }: { link: FederationLink }) {
  return (
    <FormDialog
      title="Restart this link?"
      submit="Restart"
      done="Link restarted"
      onSubmit={() => send("DELETE", path`federation-links/vhost/${link.vhost}/${link.id}/restart`)}
    >
      <p>It will reconnect. Unconfirmed messages return to the upstream, and may arrive twice.</p>
    </FormDialog>
  );
}

export function Upstreams() {
  const { url, vhostColumn } = useScope("parameters/federation-upstream");
  return (
    <Page
      title="Upstreams"
      actions={<Action label="Add upstream" kind="primary" dialog={<UpstreamForm />} />}
    >
      <Listing<Upstream>
        url={url}
        label="upstreams"
        hint="An upstream is a broker from which federated exchanges and queues get messages."
        columns={[
          { title: "Name", sort: "name", cell: (row) => <Name of={row.name} /> },
          vhostColumn,
          { title: "Address", cell: (row) => <Name of={uris(row).map(address).join(" ")} /> },
          rowActions((row) => (
            <>
              <Action label="Change URI" kind="quiet" dialog={<Edit upstream={row} />} />
              <ConfirmRemoval
                inRow
                label="Delete"
                title="Delete this upstream?"
                done="Upstream deleted"
                url={upstreamPath(row)}
                scope="queues"
              >
                <p>
                  The links of <Name of={row.name} /> will stop. Exchange links delete their
                  backlog.
                </p>
              </ConfirmRemoval>
            </>
          )),
        ]}
      />
    </Page>
  );
}

function Edit({ upstream }: { upstream: Scoped }) {
  const { data } = useResource<Upstream>(upstreamPath(upstream), { poll: false, exact: true });
  return data ? <UpstreamForm old={data} /> : null;
}

/** Keeps the other keys of `old`. */
function UpstreamForm({ old }: { old?: Upstream }) {
  const save = async (values: Values) => {
    const url = upstreamPath(old ?? { vhost: values.text("vhost"), name: values.text("name") });
    if (!old && (await exists(url))) throw new Error("An upstream with this name already exists.");
    const list = values.text("uri").trim().split(/ +/);
    await send("PUT", url, { value: { ...old?.value, uri: list.length > 1 ? list : list[0] } });
  };
  return (
    <FormDialog
      title={old ? "Change the URI" : "Add upstream"}
      submit={old ? "Save" : "Add"}
      done="Upstream saved"
      onSubmit={save}
    >
      {!old && (
        <Row>
          <NameInput />
          <VhostSelect />
        </Row>
      )}
      <Input
        label="URI"
        name="uri"
        required
        placeholder="amqps://user:password@host/vhost"
        hint="With its credentials and options. Separate alternatives with spaces."
      />
    </FormDialog>
  );
}
