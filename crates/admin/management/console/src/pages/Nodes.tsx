import { send } from "../api/client";
import { useResource } from "../api/resource";
import { can } from "../api/session";
import type { Node as ClusterNode, DrainReport, Overview, RebalanceResult } from "../api/types";
import { byteRate, bytes, count, duration, plural, visible, yesNo } from "../lib/format";
import { path } from "../lib/router";
import { Activity, counter, gauge, History, useHistory } from "../parts/charts";
import { NodeLink } from "../parts/links";
import { NodeState, NodeTable } from "../parts/NodeTable";
import { StopCheck } from "../parts/Problems";
import { Replicas } from "../parts/Replicas";
import { DataTable, numeric } from "../ui/DataTable";
import { Action, Confirm, FormDialog } from "../ui/dialog";
import { Facts, Notice, Page, Section, Stats, Tabs } from "../ui/layout";
import { Loaded } from "../ui/Loaded";
import { Meter, Name } from "../ui/text";

export function Nodes() {
  return (
    <Page title="Nodes" actions={can("administrator") && <Rebalance />}>
      <NodeTable />
      <Replicas />
    </Page>
  );
}

export function NodePage({ name }: { name: string }) {
  const resource = useHistory<ClusterNode>(path`nodes/${name}`, "node_stats");
  const node = resource.data;
  return (
    <Page
      title={name}
      parent={["Nodes", "nodes"]}
      subtitle={node && <NodeState node={node} />}
      actions={
        node?.running &&
        can("administrator") &&
        (node.being_drained ? <Revive name={name} /> : <Drain name={name} />)
      }
    >
      <Loaded from={resource}>
        {(node) =>
          node.running ? (
            <Tabs
              tabs={[
                { id: "overview", label: "Overview", content: <Summary node={node} /> },
                { id: "stop", label: "Safe to stop?", content: <StopCheck node={name} /> },
                { id: "links", label: "Cluster links", content: <Links node={node} /> },
                { id: "memory", label: "Memory", content: <Memory name={name} /> },
                { id: "listeners", label: "Listeners", content: <Listeners name={node.name} /> },
              ]}
            />
          ) : (
            <Notice tone="bad">
              This node is stopped, or cannot be reached from the node that answered.
            </Notice>
          )
        }
      </Loaded>
    </Page>
  );
}

function Summary({ node }: { node: ClusterNode }) {
  return (
    <>
      <Stats
        of={{
          Memory: bytes(node.mem_used),
          "Free disk": bytes(node.disk_free),
          "Open files": count(node.fd_used),
          Uptime: duration(node.uptime),
        }}
      />
      <Activity>
        <History
          title="Memory"
          unit="bytes"
          series={[gauge("Used", node.mem_used, node.mem_used_details)]}
        />
        <History
          title="Disk space"
          unit="bytes"
          series={[gauge("Free", node.disk_free, node.disk_free_details)]}
        />
        <History
          title="Disk traffic"
          unit="byteRate"
          series={[
            counter("Write", node.io_write_bytes_details),
            counter("Read", node.io_read_bytes_details),
          ]}
        />
        <History
          title="Open files"
          unit="count"
          series={[gauge("Open", node.fd_used, node.fd_used_details)]}
        />
      </Activity>
      <Section title="Details">
        <Facts
          of={{
            "Memory alarm above": bytes(node.mem_limit),
            "Disk alarm below": bytes(node.disk_free_limit),
            "Open file limit": count(node.fd_total),
            Processors: count(node.processors),
            Version: node.product_version,
            "Process ID": node.os_pid,
            "Data directory": <Name of={node.db_dir} />,
            Configuration: <Name of={node.config_files?.join(", ")} />,
          }}
        />
      </Section>
    </>
  );
}

function Links({ node: { cluster_links = [] } }: { node: ClusterNode }) {
  return (
    <DataTable<(typeof cluster_links)[number]>
      label="cluster links"
      rows={cluster_links}
      hint="This node is not connected to another node."
      columns={[
        { title: "Peer", cell: (link) => <NodeLink name={link.name} /> },
        { title: "Address", cell: (link) => <Name of={link.peer_addr} /> },
        { title: "Port", cell: (link) => link.peer_port },
        numeric("Sending", ({ stats }) => byteRate(stats.send_bytes_details?.rate)),
        numeric("Receiving", ({ stats }) => byteRate(stats.recv_bytes_details?.rate)),
        numeric("Sent", ({ stats }) => bytes(stats.send_bytes)),
        numeric("Received", ({ stats }) => bytes(stats.recv_bytes)),
      ]}
    />
  );
}

const MEMORY_LABELS = new Map([
  ["binary", "Messages"],
  ["queue_procs", "Classic queues"],
  ["quorum_queue_procs", "Quorum queues"],
  ["other_system", "Other"],
]);

function Memory({ name }: { name: string }) {
  return (
    <Loaded from={useResource<{ memory: object }>(path`nodes/${name}/memory`)}>
      {({ memory }) => {
        const rows = Object.entries(memory)
          .filter(
            (entry): entry is [string, number] => typeof entry[1] === "number" && entry[1] > 0,
          )
          .sort((a, b) => b[1] - a[1]);
        const total = rows.reduce((sum, [, used]) => sum + used, 0);
        return (
          <DataTable
            label="memory categories"
            rows={rows}
            columns={[
              {
                title: "Category",
                cell: ([key]) => MEMORY_LABELS.get(key) ?? key.replaceAll("_", " "),
              },
              {
                title: "Size",
                cell: ([, used]) => (
                  <Meter value={used} max={total}>
                    {bytes(used)}
                  </Meter>
                ),
              },
            ]}
          />
        );
      }}
    </Loaded>
  );
}

function Listeners({ name }: { name: string }) {
  return (
    <Loaded from={useResource<Overview>("overview?columns=listeners", { poll: false })}>
      {({ listeners }) => (
        <DataTable
          label="listeners"
          rows={(listeners ?? []).filter(({ node }) => node === name)}
          columns={[
            { title: "Protocol", cell: (row) => row.protocol },
            { title: "Address", cell: (row) => row.ip_address },
            { title: "Port", cell: (row) => row.port },
            { title: "TLS", cell: (row) => yesNo(row.tls) },
          ]}
        />
      )}
    </Loaded>
  );
}

function Drain({ name }: { name: string }) {
  const drain = async () => {
    const report = await send<DrainReport>("POST", path`nodes/${name}/drain`);
    const stayed = [...report.journals_stayed, ...report.leaders_stayed];
    return (
      <>
        <p>
          Closed {plural(report.connections, "connection")}. Moved{" "}
          {plural(report.leaders_moved, "leader")} and {plural(report.journals_moved, "journal")}.
        </p>
        {stayed.length > 0 && (
          <DataTable
            label="leaders and journals that did not move"
            rows={stayed}
            columns={[
              { title: "Did not move", cell: (row) => <Name of={row.name} /> },
              { title: "Reason", kind: "prose", cell: (row) => visible(row.reason) },
            ]}
          />
        )}
      </>
    );
  };
  return (
    <Confirm label="Drain" title="Drain this node" onSubmit={drain}>
      <p>
        <strong>
          <Name of={name} />
        </strong>{" "}
        will close its client connections and refuse new ones until it is revived or restarted.
        Exclusive queues of these clients will be deleted. Quorum queue leaders and journal pairs
        move to other nodes.
      </p>
      <StopCheck node={name} />
    </Confirm>
  );
}

function Revive({ name }: { name: string }) {
  return (
    <Action
      label="Revive"
      kind="primary"
      dialog={
        <FormDialog
          title="Revive this node?"
          submit="Revive"
          done="Node revived"
          onSubmit={() => send("POST", path`nodes/${name}/revive`)}
        >
          <p>
            The node will accept clients again. Leaders and journals do not move back by themselves.
          </p>
        </FormDialog>
      }
    />
  );
}

function Rebalance() {
  const rebalance = async () => {
    const { nodes, failed } = await send<RebalanceResult>("POST", "rebalance/queues?report=true");
    return (
      <>
        {failed > 0 && <Notice tone="warn">{plural(failed, "transfer")} failed.</Notice>}
        <DataTable<RebalanceResult["nodes"][number]>
          label="nodes"
          rows={nodes}
          columns={[
            { title: "Node", cell: (row) => <Name of={row["Node name"]} /> },
            numeric("Leaders", (row) => count(row["Number of quorum queues"])),
          ]}
        />
      </>
    );
  };
  return (
    <Action
      label="Rebalance leaders"
      dialog={
        <FormDialog title="Rebalance leaders" submit="Rebalance" onSubmit={rebalance}>
          <p>
            Spreads the leaders of quorum queues evenly over the running nodes. Each queue that
            moves pauses briefly.
          </p>
        </FormDialog>
      }
    />
  );
}
