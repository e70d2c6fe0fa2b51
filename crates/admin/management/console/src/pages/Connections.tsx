import { request } from "../api/client";
import { useResource } from "../api/resource";
import type { Channel, Connection, LinkSession } from "../api/types";
import { age, byteRate, bytes, count, dateTime, valueText } from "../lib/format";
import { navigate, path } from "../lib/router";
import { Activity, TrafficChart, useHistory } from "../parts/charts";
import { NodeLink, State, UserLink, useScope, VhostLink } from "../parts/links";
import { DataTable, numeric } from "../ui/DataTable";
import { Confirm } from "../ui/dialog";
import { Input } from "../ui/fields";
import type { Values } from "../ui/Form";
import { Facts, Page, Section } from "../ui/layout";
import { Listing } from "../ui/Listing";
import { Loaded } from "../ui/Loaded";
import { Name, Pairs } from "../ui/text";
import { CHANNEL_COLUMNS } from "./Channels";

const clientName = (connection?: Connection) => valueText(connection?.user_provided_name ?? "");
const isAmqp = (connection: Connection) => connection.protocol.includes("AMQP");

export function Connections() {
  const { url, vhostColumn } = useScope("connections");
  return (
    <Page title="Connections">
      <Listing<Connection>
        url={url}
        label="connections"
        hint="Clients appear here while they are connected."
        columns={[
          {
            title: "Name",
            search: ["name", "user_provided_name"],
            sort: "name",
            cell: (row) => (
              <>
                <Name of={row.name} to={path`connections/${row.name}`} />
                {clientName(row) && (
                  <small>
                    <Name of={clientName(row)} />
                  </small>
                )}
              </>
            ),
          },
          vhostColumn,
          { title: "User", sort: "user", cell: (row) => <UserLink name={row.user} /> },
          { title: "Protocol", sort: "protocol", cell: (row) => row.protocol },
          {
            title: "State",
            sort: "state",
            cell: (row) => (
              <>
                <State of={row.state} />
                {row.wait_cause && (
                  <small>
                    <Name of={row.wait_cause} />
                  </small>
                )}
              </>
            ),
          },
          { title: "Node", sort: "node", cell: (row) => <NodeLink name={row.node} /> },
          numeric("Channels", (row) => count(row.channels), "channels"),
          numeric(
            "From client",
            (row) => byteRate(row.recv_oct_details?.rate),
            "recv_oct_details.rate",
          ),
          numeric(
            "To client",
            (row) => byteRate(row.send_oct_details?.rate),
            "send_oct_details.rate",
          ),
          numeric("Age", (row) => age(row.connected_at)),
        ]}
      />
    </Page>
  );
}

export function ConnectionPage({ name }: { name: string }) {
  const url = path`connections/${name}`;
  const resource = useHistory<Connection>(url, "data_rates");
  const { data } = resource;
  return (
    <Page
      title={clientName(data) || name}
      parent={["Connections", "connections"]}
      subtitle={
        data && (
          <>
            <State of={data.state} />
            {clientName(data) && <Name of={name} />}
          </>
        )
      }
      actions={data && <Close name={name} />}
    >
      <Loaded from={resource}>
        {(connection) => (
          <>
            <Activity>
              <TrafficChart of={connection} />
            </Activity>
            <Section title="Channels">
              <Listing<Channel>
                url={`${url}/channels`}
                label="channels"
                named={false}
                columns={CHANNEL_COLUMNS}
              />
            </Section>
            {connection.protocol.endsWith("1-0") && (
              <Section title="Links">
                <Links url={`${url}/sessions`} />
              </Section>
            )}
            <Section title="Details">
              <Facts
                of={{
                  User: <UserLink name={connection.user} />,
                  "Virtual host": <VhostLink name={connection.vhost} />,
                  Node: <NodeLink name={connection.node} />,
                  Protocol: connection.protocol,
                  Connected: dateTime(connection.connected_at),
                  "Publishes wait": !!connection.wait_cause && <Name of={connection.wait_cause} />,
                  "Last nack": !!connection.last_nack_cause && (
                    <Name of={connection.last_nack_cause} />
                  ),
                  Authentication: connection.auth_mechanism,
                  TLS: connection.ssl ? (connection.ssl_protocol ?? "On") : "Off",
                  "Client certificate": connection.ssl && (
                    <Name of={connection.peer_cert_subject} />
                  ),
                  Heartbeat: connection.timeout ? `${connection.timeout} s` : "Off",
                  "Frame limit": isAmqp(connection) && bytes(connection.frame_max),
                  "Channel limit": isAmqp(connection) && count(connection.channel_max),
                }}
              />
            </Section>
            <Section title="Client properties">
              <div class="card padded">
                <Pairs of={connection.client_properties} />
              </div>
            </Section>
          </>
        )}
      </Loaded>
    </Page>
  );
}

function Links({ url }: { url: string }) {
  const rowsOf = (session: LinkSession) => [
    ...session.incoming_links.map((link) => ({ ...link, role: "Sender" })),
    ...session.outgoing_links.map((link) => ({ ...link, role: "Receiver" })),
  ];
  return (
    <Loaded from={useResource<LinkSession[]>(url)}>
      {(sessions) => (
        <DataTable<ReturnType<typeof rowsOf>[number]>
          label="links"
          rows={sessions.flatMap(rowsOf)}
          columns={[
            { title: "Name", cell: (link) => <Name of={link.link_name} /> },
            { title: "Role", cell: (link) => link.role },
            {
              title: "Address",
              cell: (link) => <Name of={link.target_address ?? link.source_address} />,
            },
            numeric("Credit", (link) => count(link.credit)),
            numeric("Delivery count", (link) => count(link.delivery_count)),
          ]}
        />
      )}
    </Loaded>
  );
}

function Close({ name }: { name: string }) {
  const close = async (values: Values) => {
    await request(path`connections/${name}`, {
      method: "DELETE",
      headers: { "X-Reason": values.text("reason") },
    });
    navigate("connections");
  };
  return (
    <Confirm
      label="Close connection"
      title="Close this connection?"
      done="Connection closed"
      onSubmit={close}
    >
      <p>
        <strong>
          <Name of={name} />
        </strong>{" "}
        will be closed, and its unacknowledged messages requeued. Its exclusive queues will be
        deleted with their messages.
      </p>
      <Input
        label="Reason"
        name="reason"
        hint="Sent to the client. ASCII only."
        pattern="[ -~]*"
        maxLength={200}
        defaultValue="Closed from the console"
        required
      />
    </Confirm>
  );
}
