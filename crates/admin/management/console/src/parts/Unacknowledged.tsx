import { useResource } from "../api/resource";
import type { Queue, UnacknowledgedList, UnacknowledgedMessage } from "../api/types";
import { bytes, count, duration, plural, yesNo } from "../lib/format";
import { path, withQuery } from "../lib/router";
import { CursorPager, useCursor } from "../ui/cursor";
import { DataTable, numeric } from "../ui/DataTable";
import { Loaded } from "../ui/Loaded";
import { Name } from "../ui/text";
import { queuePath } from "./links";

export const HOLDERS = new Map([
  ["consumer", "A consumer"],
  ["cancelled_consumer", "A cancelled consumer"],
  ["get", "basic.get"],
  ["move", "A move or replay"],
]);

export function Unacknowledged({ queue }: { queue: Queue }) {
  const paging = useCursor();
  const page = useResource<UnacknowledgedList>(
    withQuery(`${queuePath(queue)}/unacknowledged`, { cursor: paging.cursor }),
    // Polling an idle queue would keep it from hibernating.
    { poll: !!queue.messages_unacknowledged },
  );
  return (
    <Loaded from={page}>
      {({ items, next }) => (
        <div class="listing">
          <DataTable<UnacknowledgedMessage>
            label="unacknowledged messages"
            rows={items}
            hint="Messages appear here from their delivery until the client acknowledges or rejects them."
            columns={[
              {
                title: "ID",
                cell: ({ id }) => (
                  <Name of={id} to={`${queuePath(queue)}?tab=messages&cursor=${id}`} />
                ),
              },
              numeric("Held for", (row) => duration(row.age_ms)),
              {
                title: "Held by",
                cell: ({ holder }) => <Name of={holder.consumer_tag ?? HOLDERS.get(holder.kind)} />,
              },
              {
                title: "Connection",
                cell: ({ holder: { connection_name: name } }) => (
                  <Name of={name} to={path`connections/${name ?? ""}`} />
                ),
              },
              numeric("Channel", ({ holder }) => count(holder.channel)),
              { title: "User", cell: ({ holder }) => <Name of={holder.user} /> },
              { title: "Redelivered", cell: (row) => yesNo(row.redelivered) },
              numeric("Failures", (row) => count(row.delivery_count)),
              numeric("Size", (row) => bytes(row.payload_bytes)),
            ]}
          />
          <CursorPager paging={paging} next={next} pending={page.pending}>
            {items.length > 0 && `${plural(items.length, "message")} in order of arrival.`}
          </CursorPager>
        </div>
      )}
    </Loaded>
  );
}
