import type { ImportDryRun } from "../api/types";
import { count, plural, visible } from "../lib/format";
import { DataTable } from "../ui/DataTable";
import { Notice, Stats } from "../ui/layout";
import { Name, Status } from "../ui/text";

/** In the order of the table. */
const RESULTS = [
  ["refused", "Refused", "bad"],
  ["changed", "Changed", "warn"],
  ["skipped", "Skipped", "idle"],
  ["created", "Created", "good"],
  ["unchanged", "Unchanged", "idle"],
] as const;
const MAX_ROWS = 500;

export function ImportPreview({ dryRun: { objects, would_succeed } }: { dryRun: ImportDryRun }) {
  const groups = RESULTS.map(([result, label, tone]) => ({
    label,
    rows: objects.filter((row) => row.result === result).map((row) => ({ ...row, label, tone })),
  }));
  const rows = groups.flatMap((group) => group.rows).filter((row) => row.result !== "unchanged");
  return (
    <>
      {!would_succeed && (
        <Notice tone="bad">
          The import would stop at the first refused object. Correct the file and preview it again.
        </Notice>
      )}
      <Stats
        of={Object.fromEntries(groups.map(({ label, rows }) => [label, count(rows.length)]))}
      />
      <DataTable<(typeof rows)[number]>
        label="changes"
        rows={rows.slice(0, MAX_ROWS)}
        hint={
          objects.length > 0
            ? "The broker already has everything in this file."
            : "The file has no objects for this import."
        }
        columns={[
          { title: "Object", kind: "prose", cell: (row) => visible(row.object) },
          { title: "Virtual host", cell: (row) => <Name of={row.vhost} /> },
          { title: "Would be", cell: (row) => <Status tone={row.tone}>{row.label}</Status> },
          {
            title: "Details",
            kind: "prose",
            cell: (row) => visible(row.reason ?? row.changed_fields.join(", ")),
          },
        ]}
      />
      {rows.length > MAX_ROWS && (
        <small>{plural(rows.length - MAX_ROWS, "further object")} not shown.</small>
      )}
    </>
  );
}
