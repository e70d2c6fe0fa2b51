import { useResource } from "../api/resource";
import type { Node as ClusterNode } from "../api/types";
import { bytes, count, duration } from "../lib/format";
import { DataTable, numeric } from "../ui/DataTable";
import { Loaded } from "../ui/Loaded";
import { Meter, Name, Status } from "../ui/text";
import { NodeLink } from "./links";

export function NodeState({ node }: { node: ClusterNode }) {
  if (!node.running) return <Status tone="bad">Unreachable</Status>;
  const alarms = [node.mem_alarm && "Memory alarm", node.disk_free_alarm && "Disk alarm"].filter(
    Boolean,
  );
  if (alarms.length > 0) return <Status tone="bad">{alarms.join(", ")}</Status>;
  return node.being_drained ? (
    <Status tone="warn">Maintenance</Status>
  ) : (
    <Status tone="good">Running</Status>
  );
}

export function NodeTable() {
  return (
    <Loaded from={useResource<ClusterNode[]>("nodes?sort=name")}>
      {(nodes) => (
        <DataTable<ClusterNode>
          label="nodes"
          rows={nodes}
          columns={[
            { title: "Node", cell: (node) => <NodeLink name={node.name} /> },
            { title: "State", cell: (node) => <NodeState node={node} /> },
            {
              title: "Memory",
              cell: (node) =>
                node.mem_limit !== undefined && (
                  <Meter value={node.mem_used} max={node.mem_limit}>
                    {bytes(node.mem_used)} of {bytes(node.mem_limit)}
                  </Meter>
                ),
            },
            numeric("Free disk", (node) => bytes(node.disk_free)),
            numeric("Open files", (node) => count(node.fd_used)),
            numeric("Uptime", (node) => duration(node.uptime)),
            { title: "Version", cell: (node) => <Name of={node.product_version} /> },
          ]}
        />
      )}
    </Loaded>
  );
}
