import type { ComponentChildren } from "preact";
import { send } from "../api/client";
import type { ParkedResult, ParkedSelection, Queue } from "../api/types";
import { plural } from "../lib/format";
import { Action, FormDialog } from "../ui/dialog";
import { Notice } from "../ui/layout";
import { toast } from "../ui/toast";
import { queuePath } from "./links";
import { ConfirmRemoval } from "./loss";

async function resolve(url: string, selection: ParkedSelection, done: string) {
  const { count } = await send<ParkedResult>("POST", url, selection);
  toast(`${plural(count, "parked message")} ${done}`, count ? undefined : "warn");
}

/** Says how many groups are parked, and offers to retry them all. */
export function ParkedNotice({ queue }: { queue: Queue }) {
  const parked = queue.message_groups?.parked;
  if (!parked) return null;
  return (
    <Notice tone="warn">
      {plural(parked, "group")} parked. Retry or skip the first message of each.{" "}
      <Retry queue={queue} label="Retry all" selection={{ all: true }} />
    </Notice>
  );
}

/** Retries or skips the message `id`. The children name its group. */
export function ParkedActions(props: { queue: Queue; id: string; children: ComponentChildren }) {
  const { queue, id, children } = props;
  return (
    <>
      <Retry queue={queue} label="Retry" selection={{ ids: [id] }} />
      <ConfirmRemoval
        inRow
        label="Skip"
        title="Skip the parked message?"
        method="POST"
        url={`${queuePath(queue)}/parked/skip`}
        body={{ ids: [id] }}
        onSubmit={(url) => resolve(url, { ids: [id] }, "skipped")}
      >
        <p>
          The group {children} continues without the message {id}, which is dead-lettered if the
          queue has a dead letter exchange.
        </p>
      </ConfirmRemoval>
    </>
  );
}

function Retry(props: { queue: Queue; label: string; selection: ParkedSelection }) {
  const { queue, label, selection } = props;
  const dialog = (
    <FormDialog
      title={selection.all ? "Retry all parked messages?" : "Retry the parked message?"}
      submit={label}
      onSubmit={() => resolve(`${queuePath(queue)}/parked/retry`, selection, "retried")}
    >
      <p>A retried message has its full number of attempts, and stays first in its group.</p>
    </FormDialog>
  );
  return <Action label={label} kind="quiet" dialog={dialog} />;
}
