// Ends the wait of retries and delayed messages, and pauses single message groups.
import type { ComponentChildren } from "preact";
import { send } from "../api/client";
import { useResource } from "../api/resource";
import type { EndedWaits, Queue, WaitingSelection } from "../api/types";
import { plural } from "../lib/format";
import { Action, FormDialog } from "../ui/dialog";
import { Notice } from "../ui/layout";
import { Name } from "../ui/text";
import { toast } from "../ui/toast";
import { queuePath } from "./links";

interface EndWaitProps {
  label: string;
  url: string;
  selection: WaitingSelection;
  /** Says what happens to the messages. */
  children: ComponentChildren;
}

export function EndWait({ label, url, selection, children }: EndWaitProps) {
  const submit = async () => {
    const { count } = await send<EndedWaits>("POST", url, selection);
    toast(`Ended the wait of ${plural(count, "message")}`, count ? undefined : "warn");
  };
  const dialog = (
    <FormDialog title={`${label}?`} submit={label} onSubmit={submit}>
      <p>{children}</p>
    </FormDialog>
  );
  return <Action label={label} kind={selection.all ? undefined : "quiet"} dialog={dialog} />;
}

/** Retries the waiting messages of one group, or of the whole queue. */
export const RetryNow = ({ queue, group }: { queue: Queue; group?: string }) => (
  <EndWait
    label="Retry now"
    url={`${queuePath(queue)}/retry-now`}
    selection={group === undefined ? { all: true } : { group }}
  >
    The messages {group !== undefined && "of this group "}that wait for a retry become ready. They
    keep their counts of failures, and parked ones stay parked.
  </EndWait>
);

export function PauseGroup(props: { queue: Queue; group: string; isPaused: boolean }) {
  const { queue, group, isPaused } = props;
  const label = isPaused ? "Resume" : "Pause";
  const dialog = (
    <FormDialog
      title={`${label} this group?`}
      submit={label}
      done={isPaused ? "Group resumed" : "Group paused"}
      onSubmit={() => send("PUT", `${queuePath(queue)}/groups/${label.toLowerCase()}`, { group })}
    >
      <p>
        The queue will deliver {isPaused ? "the" : "no"} messages of <Name of={group} />
        {isPaused ? " again." : ". It still accepts them, and TTLs and length limits still apply."}
      </p>
    </FormDialog>
  );
  return <Action label={label} kind="quiet" dialog={dialog} />;
}

/** Lists the paused groups, which may have no messages. */
export function PausedGroups({ queue }: { queue: Queue }) {
  const { data } = useResource<string[]>(`${queuePath(queue)}/groups/paused`, { poll: false });
  if (!data?.length) return null;
  return (
    <Notice tone="warn">
      Paused:{" "}
      {data.map((group) => (
        <span key={group}>
          <Name of={group} /> <PauseGroup queue={queue} group={group} isPaused />
        </span>
      ))}
    </Notice>
  );
}
