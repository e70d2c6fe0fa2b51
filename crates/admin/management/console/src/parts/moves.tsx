import { useEffect, useState } from "preact/hooks";
import { send, session } from "../api/client";
import { refreshAll, useResource } from "../api/resource";
import { can } from "../api/session";
import type { Paged, Scoped } from "../api/shapes";
import type { MoveStatus, NewMove, Queue } from "../api/types";
import { count, plural, visible } from "../lib/format";
import { path, withQuery } from "../lib/router";
import { Store } from "../lib/store";
import { Action, FormDialog } from "../ui/dialog";
import { Input, Options, Row } from "../ui/fields";
import type { Values } from "../ui/Form";
import { IconButton } from "../ui/Icon";
import { Notice } from "../ui/layout";
import { Meter, Name, Status } from "../ui/text";
import { toastError } from "../ui/toast";
import { QueueLink } from "./links";

const STATES = {
  running: ["good", "Running"],
  cancelling: ["warn", "Cancelling"],
  completed: ["good", "Completed"],
  cancelled: ["idle", "Cancelled"],
  failed: ["bad", "Failed"],
} as const;

const SKIP_REASONS = new Map([
  ["not_found", "no longer in the queue"],
  ["not_ready", "held by a consumer or otherwise not ready"],
  ["not_dead_lettered", "not dead-lettered by the broker"],
  ["queue_deleted", "the original queue no longer exists"],
  ["same_queue", "dead-lettered by this queue itself"],
  ["access_refused", "the original queue is the MQTT session of another user"],
]);

/** A move of this browser tab. The broker forgets a move with its node, so the request is kept. */
interface Started {
  request: NewMove;
  latest: MoveStatus;
}

const started = new Store<Started[]>([]);
session.subscribe(() => started.set([]));

const movePath = ({ vhost, id }: MoveStatus) => path`moves/${vhost}/${id}`;
const dismiss = (entry: Started) => started.set(started.value.filter((other) => other !== entry));

async function start(vhost: string, request: NewMove, shown?: string) {
  const latest = await send<MoveStatus>(
    "POST",
    withQuery(path`moves/${vhost}`, { shown }),
    request,
  );
  const unfinished = started.value.filter((entry) => entry.latest.finished_at === null);
  started.set([{ request, latest }, ...unfinished]);
}

interface StartProps {
  queue: Queue;
  /** The selected messages. Without any, all ready messages are moved. */
  ids: string[];
  /** The token of the listing in which `ids` are valid. */
  token?: string;
  replay?: boolean;
  onStart: () => void;
}

export function StartMove(props: StartProps) {
  const label = `${props.replay ? "Replay" : "Move"} ${props.ids.length > 0 ? "selected" : "all"}`;
  return <Action label={label} dialog={<MoveDialog {...props} />} />;
}

function MoveDialog({ queue, ids, token, replay = false, onStart }: StartProps) {
  const isAll = ids.length === 0;
  const verb = replay ? "Replay" : "Move";
  const submit = async (values: Values) => {
    await start(
      queue.vhost,
      {
        source: queue.name,
        destination: replay ? undefined : values.text("destination"),
        replay,
        ids: isAll ? undefined : ids,
        group: values.text("group") || undefined,
        reason: values.text("reason").trim() || undefined,
        limit: Number(values.text("limit")) || undefined,
      },
      isAll ? undefined : token,
    );
    onStart();
  };
  return (
    <FormDialog
      title={replay ? "Replay dead letters" : "Move messages"}
      submit={verb}
      onSubmit={submit}
    >
      <p>
        <strong>{isAll ? "All ready messages" : plural(ids.length, "selected message")}</strong>
        {isAll && ` (now ${count(queue.messages_ready)}, regardless of any search)`} will leave{" "}
        <strong>
          <Name of={queue.name} />
        </strong>
        .{" "}
        {replay
          ? "Each returns to where it was dead-lettered or set aside last. Other messages are skipped and stay here."
          : "They go directly to the end of the destination queue."}
      </p>
      {!replay && <Destination source={queue} />}
      {isAll && (
        <Row>
          <Input
            label="Limit"
            name="limit"
            type="number"
            min={1}
            hint="Optional. The oldest messages go first."
          />
          <Input
            label="Only this group"
            name="group"
            hint="Optional. The key of a message group."
          />
          <Input label="Only this reason" name="reason" hint="Optional, such as rejected." />
        </Row>
      )}
      <Notice tone="idle">
        A message is removed only after its target has confirmed it, so a failure can duplicate
        messages but not lose them. If a target stays full, the move fails and the remaining
        messages stay in the source.
      </Notice>
    </FormDialog>
  );
}

function Destination({ source }: { source: Scoped }) {
  const [name, setName] = useState("");
  const { data } = useResource<Paged<Scoped>>(
    withQuery(path`queues/${source.vhost}`, { page: 1, page_size: 20, columns: "name", name }),
    { poll: false },
  );
  const names = data?.items.map((queue) => queue.name) ?? [];
  return (
    <>
      <Input
        label="Destination queue"
        name="destination"
        list="destinations"
        required
        onInput={(event) => setName(event.currentTarget.value)}
      />
      <datalist id="destinations">
        <Options of={names.filter((name) => name !== source.name)} />
      </datalist>
    </>
  );
}

/** The live progress of the moves that this browser tab has started, from one queue or from all. */
export function StartedMoves({ source, except }: { source?: Scoped; except?: MoveStatus[] }) {
  const isShown = ({ latest }: Started) =>
    !except?.some(({ id }) => id === latest.id) &&
    (!source || (latest.vhost === source.vhost && latest.source === source.name));
  return (
    <>
      {started
        .use()
        .filter(isShown)
        .map((entry) => (
          <StartedMove key={entry.latest.id} entry={entry} />
        ))}
    </>
  );
}

function StartedMove({ entry }: { entry: Started }) {
  const url = entry.latest.finished_at === null ? movePath(entry.latest) : undefined;
  const { data, error } = useResource<MoveStatus>(url, { seconds: 1 });
  const move = (entry.latest = data ?? entry.latest);
  const isFinished = move.finished_at !== null;
  const isLost = !isFinished && (error?.status === 404 || error?.status === 503);
  useEffect(() => {
    if (isFinished && url) refreshAll();
  }, [isFinished]);

  const { limit } = entry.request;
  const remaining = limit && limit - move.moved;
  const restart = (
    <FormDialog
      title="Start again?"
      submit="Start again"
      onSubmit={() =>
        start(move.vhost, { ...entry.request, limit: remaining }).then(() => dismiss(entry))
      }
    >
      <p>
        This repeats the request for the messages that are now in <Name of={move.source} />
        {remaining && `, up to ${count(remaining)}`}. Messages that were in flight may arrive twice.
        If a quorum queue still shows them as unacknowledged, move them once they are ready again.
      </p>
      {entry.request.ids && (
        <Notice tone="warn">
          If the source is a classic queue that has restarted, or was declared again, the selected
          IDs can now belong to other messages. In that case, select the messages again instead.
        </Notice>
      )}
    </FormDialog>
  );
  return (
    <section class="card padded message" aria-label="Move progress">
      <header>
        <strong>
          {move.destination === null ? "Replay" : "Move"} from{" "}
          <QueueLink vhost={move.vhost} name={move.source} /> to <MoveTarget move={move} />
        </strong>
        <span role="status">
          {isLost ? <Status tone="bad">Interrupted</Status> : <MoveState move={move} />}
        </span>
        <div class="actions">
          {(isLost || move.state === "failed") && remaining !== 0 && (
            <Action label="Start again" kind="primary" dialog={restart} />
          )}
          {isLost || isFinished ? (
            <IconButton icon="close" label="Dismiss" onClick={() => dismiss(entry)} />
          ) : (
            <CancelMove move={move} />
          )}
        </div>
      </header>
      <MoveProgress move={move} />
      <MoveNotes move={move} />
      {error && !isFinished && (
        <Notice tone="warn">
          {isLost
            ? `${visible(move.node)}, which ran this move, is unreachable or has restarted. The remaining messages are still in the source queue.`
            : `The progress is unknown. ${visible(error.message)}`}
        </Notice>
      )}
    </section>
  );
}

export const MoveTarget = ({ move: { vhost, destination } }: { move: MoveStatus }) =>
  destination == null ? <>the original queues</> : <QueueLink vhost={vhost} name={destination} />;

export function MoveState({ move }: { move: MoveStatus }) {
  if (move.state === "running" && move.waiting) return <Status tone="warn">Waiting</Status>;
  const [tone, label] = STATES[move.state];
  return <Status tone={tone}>{label}</Status>;
}

export function MoveProgress({ move: { moved, skipped, total } }: { move: MoveStatus }) {
  return (
    <Meter value={moved + skipped} max={total ?? undefined}>
      {count(moved)} {total != null && `of ${count(Math.max(total, moved))} `}moved
    </Meter>
  );
}

/** Why a move waits, failed or skipped messages, and whether it may have duplicated any. */
export function MoveNotes({ move }: { move: MoveStatus }) {
  const skips = Object.entries(move.skip_reasons)
    .filter(([, amount]) => amount > 0)
    .map(([reason, amount]) => `${count(amount)} skipped: ${SKIP_REASONS.get(reason) ?? reason}`);
  const duplicates = move.possible_duplicates
    ? `${count(move.possible_duplicates)} may have been duplicated by a failure or restart`
    : null;
  const notes = [move.error, move.waiting, duplicates, ...skips];
  return <>{notes.map((note) => note && <p>{visible(note)}</p>)}</>;
}

export function CancelMove({ move }: { move: MoveStatus }) {
  const isAllowed = move.user === session.value?.name || can("administrator");
  if (move.state !== "running" || !isAllowed) return null;
  return (
    <button
      title="Messages that were already moved stay in their targets"
      onClick={() => send("DELETE", movePath(move)).then(refreshAll, toastError)}
    >
      Cancel move
    </button>
  );
}
