import { useResource } from "../api/resource";
import type { MoveStatus } from "../api/types";
import { dateTime } from "../lib/format";
import { NodeLink, QueueLink, useScope } from "../parts/links";
import {
  CancelMove,
  MoveNotes,
  MoveProgress,
  MoveState,
  MoveTarget,
  StartedMoves,
} from "../parts/moves";
import { DataTable, rowActions } from "../ui/DataTable";
import { Page } from "../ui/layout";
import { Loaded } from "../ui/Loaded";
import { Name } from "../ui/text";

export function Moves() {
  const { url, vhostColumn } = useScope("moves");
  const listed = useResource<MoveStatus[]>(url);
  return (
    <Page
      title="Moves"
      subtitle="Running and recent moves and replays. A move ends, and is no longer listed, when its node stops."
    >
      <StartedMoves except={listed.data} />
      <Loaded from={listed}>
        {(moves) => (
          <DataTable<MoveStatus>
            label="moves"
            rows={moves}
            hint="Move messages or replay dead letters on the Messages tab of a queue."
            columns={[
              {
                title: "From",
                cell: (move) => <QueueLink vhost={move.vhost} name={move.source} />,
              },
              { title: "To", cell: (move) => <MoveTarget move={move} /> },
              vhostColumn,
              { title: "State", cell: (move) => <MoveState move={move} /> },
              {
                title: "Progress",
                kind: "prose",
                cell: (move) => (
                  <>
                    <MoveProgress move={move} />
                    <MoveNotes move={move} />
                  </>
                ),
              },
              {
                title: "Started",
                cell: (move) => (
                  <>
                    {dateTime(move.started_at)}
                    <small>
                      by <Name of={move.user} /> on <NodeLink name={move.node} />
                    </small>
                  </>
                ),
              },
              rowActions((move) => <CancelMove move={move} />),
            ]}
          />
        )}
      </Loaded>
    </Page>
  );
}
