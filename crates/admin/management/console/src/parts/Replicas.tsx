import { useState } from "preact/hooks";
import { useResource } from "../api/resource";
import type { Scoped } from "../api/shapes";
import type { ReplicaOverview } from "../api/types";
import { count, yesNo } from "../lib/format";
import { DataTable, Disclosure, numeric } from "../ui/DataTable";
import { Section } from "../ui/layout";
import { Loaded } from "../ui/Loaded";
import { Meter, Name, Status } from "../ui/text";
import { NodeLink, queuePath } from "./links";
import { QueuePlan } from "./Members";

const QUEUE_COLUMNS = [
  {
    title: "Queue",
    cell: (row: Scoped) => <Name of={row.name} to={`${queuePath(row)}?tab=members`} />,
  },
  { title: "Virtual host", cell: (row: Scoped) => <Name of={row.vhost} /> },
];

/** The distribution and replication lag of quorum queue members. */
export function Replicas() {
  return (
    <Loaded from={useResource<ReplicaOverview>("replicas")}>
      {({ nodes, most_lagging }) => (
        <>
          <Section title="Quorum queue replicas">
            <DataTable<ReplicaOverview["nodes"][number]>
              label="replicas"
              rows={nodes}
              columns={[
                { title: "Node", cell: (row) => <NodeLink name={row.node} /> },
                {
                  title: "Leaders",
                  cell: (row) =>
                    row.running ? (
                      <Meter
                        value={row.leaders}
                        max={nodes.reduce((sum, node) => sum + node.leaders, 0)}
                      >
                        {count(row.leaders)}
                      </Meter>
                    ) : (
                      <Status tone="bad">Unreachable</Status>
                    ),
                },
                numeric("Members", (row) => count(row.members)),
                numeric("Lagging members", (row) => count(row.running ? row.lagging : undefined)),
                numeric("Largest lag (entries)", (row) => count(row.max_lag)),
              ]}
            />
          </Section>
          {most_lagging.length > 0 && (
            <Section title="Members with the largest lag">
              <DataTable<ReplicaOverview["most_lagging"][number]>
                label="lagging members"
                rows={most_lagging}
                columns={[
                  ...QUEUE_COLUMNS,
                  { title: "Node", cell: (row) => <NodeLink name={row.node} /> },
                  {
                    title: "State",
                    cell: (row) =>
                      row.lagging ? (
                        <Status tone="warn">Lagging</Status>
                      ) : (
                        <Status tone="good">Keeping up</Status>
                      ),
                  },
                  numeric("Lag (entries)", (row) => count(row.lag)),
                ]}
              />
            </Section>
          )}
        </>
      )}
    </Loaded>
  );
}

export function QueuesToReconcile() {
  const [open, setOpen] = useState<string>();
  return (
    <Section title="Queues to reconcile">
      <Loaded from={useResource<ReplicaOverview>("replicas")}>
        {({ to_reconcile, to_reconcile_count }) => (
          <>
            <DataTable<ReplicaOverview["to_reconcile"][number]>
              label="queues to reconcile"
              rows={to_reconcile}
              hint="Quorum queues appear here while they are below their target size or have a lost member."
              detail={(row) => queuePath(row) === open && <QueuePlan queue={row} />}
              columns={[
                ...QUEUE_COLUMNS,
                numeric("Members", (row) => count(row.members)),
                numeric("Target", (row) => count(row.target)),
                { title: "Lost member", cell: (row) => yesNo(row.has_lost_member) },
                {
                  title: "Plan",
                  cell: (row) => (
                    <Disclosure id={queuePath(row)} open={open} setOpen={setOpen}>
                      Plan
                    </Disclosure>
                  ),
                },
              ]}
            />
            {to_reconcile_count > to_reconcile.length && (
              <small>
                Showing {count(to_reconcile.length)} of {count(to_reconcile_count)}.
              </small>
            )}
          </>
        )}
      </Loaded>
    </Section>
  );
}
