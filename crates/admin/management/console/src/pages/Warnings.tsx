import type { LogEvent } from "../api/types";
import { dateTime, visible } from "../lib/format";
import { NodeLink } from "../parts/links";
import { Page } from "../ui/layout";
import { Listing } from "../ui/Listing";
import { Status } from "../ui/text";

export function Warnings() {
  return (
    <Page
      title="Warnings"
      subtitle="The latest warnings and errors in the logs of the running nodes."
    >
      <Listing<LogEvent>
        url="warnings"
        label="warnings"
        named={false}
        hint="A node remembers warnings until it stops."
        columns={[
          { title: "Time", sort: "timestamp", cell: (row) => dateTime(row.timestamp) },
          { title: "Node", sort: "node", cell: (row) => <NodeLink name={row.node} /> },
          {
            title: "Level",
            sort: "level",
            cell: ({ level }) =>
              level === "error" ? (
                <Status tone="bad">Error</Status>
              ) : (
                <Status tone="warn">Warning</Status>
              ),
          },
          {
            title: "Message",
            search: ["message"],
            kind: "prose",
            cell: (row) => visible(row.message),
          },
        ]}
      />
    </Page>
  );
}
