import { send } from "../api/client";
import { refreshAll, useResource } from "../api/resource";
import { can } from "../api/session";
import type { ReconciliationReport } from "../api/types";
import { count, duration, MISSING } from "../lib/format";
import { NodeLink } from "../parts/links";
import { QueuesToReconcile } from "../parts/Replicas";
import { DataTable, numeric } from "../ui/DataTable";
import { Page, Section } from "../ui/layout";
import { Loaded } from "../ui/Loaded";
import { Pairs, Status } from "../ui/text";
import { toast, toastError } from "../ui/toast";

async function reconcile() {
  const results = await send<{ node: string; reason?: string }[]>("POST", "reconciliation/now");
  const failed = results.find((result) => result.reason);
  refreshAll();
  if (failed) throw new Error(`${failed.node}: ${failed.reason}`);
  toast("Reconciliation started");
}

export function Reconciliation() {
  const reports = useResource<ReconciliationReport[]>("reconciliation?sort=node");
  const node = { title: "Node", cell: (row: ReconciliationReport) => <NodeLink name={row.node} /> };
  return (
    <Page
      title="Reconciliation"
      subtitle="Each node restores the copies of the queues that it leads."
      actions={
        can("administrator") && (
          <button onClick={() => reconcile().catch(toastError)}>Reconcile now</button>
        )
      }
    >
      <Loaded from={reports}>
        {(rows) => (
          <>
            <DataTable<ReconciliationReport>
              label="reconcilers"
              rows={rows}
              hint="Reconciliation runs only in a cluster."
              columns={[
                node,
                {
                  title: "State",
                  cell: (row) =>
                    row.enabled ? (
                      <Status tone="good">Enabled</Status>
                    ) : (
                      <Status tone="idle">Disabled</Status>
                    ),
                },
                numeric("Queues led", (row) => count(row.queues)),
                numeric("Below target", (row) => count(row.below_target)),
                numeric("Remaining", (row) => count(row.remaining)),
                numeric("Steps running", (row) => count(row.running)),
                numeric("To check", (row) => count(row.waiting)),
                numeric("Last pass", (row) =>
                  row.last_pass ? `${duration(row.now - row.last_pass)} ago` : MISSING,
                ),
                numeric("Next pass", (row) =>
                  row.next_pass ? `in ${duration(row.next_pass - row.now)}` : MISSING,
                ),
              ]}
            />
            <Section title="Progress">
              <DataTable
                label="steps"
                rows={rows}
                columns={[
                  node,
                  { title: "Blocked queues", cell: (row) => <Pairs of={row.blocked} /> },
                  { title: "Steps done since start", cell: (row) => <Pairs of={row.done} /> },
                  { title: "Steps failed since start", cell: (row) => <Pairs of={row.failed} /> },
                ]}
              />
            </Section>
          </>
        )}
      </Loaded>
      <QueuesToReconcile />
    </Page>
  );
}
