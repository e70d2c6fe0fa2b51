// Shows what a request would remove, and limits the request to that.
import { useEffect, useState } from "preact/hooks";
import { ApiError, send } from "../api/client";
import type { Loss, QueueLoss } from "../api/types";
import { count, plural, visible } from "../lib/format";
import { withQuery } from "../lib/router";
import { DataTable, numeric } from "../ui/DataTable";
import { Action, FormDialog, type DialogProps } from "../ui/dialog";
import { Check } from "../ui/fields";
import type { Values } from "../ui/Form";
import { Notice } from "../ui/layout";
import { Name } from "../ui/text";

type Method = Parameters<typeof send>[0];

export const countLoss = (method: Method, url: string, body?: object) =>
  send<Loss>(method, `loss/${url}`, body);

/** Limits a request to the loss whose `LossFields` are in the form. */
export const asShown = (url: string, values: Values) =>
  withQuery(url, { shown: values.text("shown"), "allow-more": values.has("allow-more") });

export function LossFields({ loss, offersMore }: { loss: Loss; offersMore: boolean }) {
  return (
    <>
      <input type="hidden" name="shown" value={loss.token} />
      {offersMore && <Check label="Proceed even if more messages arrive" name="allow-more" />}
    </>
  );
}

/** With `byLimit`, the messages exceed a new limit instead of being deleted. */
export function LossNotice({ loss, byLimit }: { loss: Loss; byLimit?: boolean }) {
  if (loss.queue_count === 0) return <Notice tone="idle">No messages will be removed.</Notice>;
  const messages = plural(loss.messages, "message");
  return (
    <Notice tone="bad">
      <strong>
        {loss.messages > 0 &&
          (byLimit
            ? `About ${messages} would be dropped or dead-lettered at once. `
            : `${messages} will be permanently removed. `)}
        {loss.queues.some((queue) => queue.may_lose_more) &&
          "An unknown number of messages may be lost."}
      </strong>
    </Notice>
  );
}

export function LossByQueue({ loss: { queues, queue_count } }: { loss: Loss }) {
  return queue_count === 0 ? null : (
    <>
      <DataTable<QueueLoss>
        label="queues that lose messages"
        rows={queues}
        columns={[
          { title: "Queue", cell: (row) => <Name of={row.name} /> },
          { title: "Virtual host", cell: (row) => <Name of={row.vhost} /> },
          numeric("Messages", (row) => (row.may_lose_more ? "Unknown" : count(row.messages))),
        ]}
      />
      {queue_count > queues.length && <small>And {count(queue_count - queues.length)} more.</small>}
    </>
  );
}

interface Props extends Omit<DialogProps, "onSubmit"> {
  method?: Method;
  url: string;
  body?: object;
  /** What the request affects. By default, it deletes messages of the queue that the text names. */
  scope?: "queues" | "limits";
  /** Sends the request to `url`, which limits it to the loss on screen. */
  onSubmit?: (url: string, values: Values) => Promise<unknown>;
}

/** Counts the messages when it opens, and again if the broker refuses because they have changed. */
export function RemovalDialog({
  method = "DELETE",
  url,
  body,
  scope,
  onSubmit = (url) => send(method, url, body),
  children,
  ...dialog
}: Props) {
  const [result, setResult] = useState<Loss | Error>();
  const [wasRefused, setWasRefused] = useState(false);
  const load = () => countLoss(method, url, body).then(setResult, setResult);
  useEffect(() => void load(), []);
  const submit = (values: Values) =>
    onSubmit(asShown(url, values), values).catch(async (error) => {
      if (error instanceof ApiError && error.status === 412) {
        await load();
        setWasRefused(true);
      }
      throw error;
    });
  const loss = result instanceof Error ? undefined : result;
  return (
    <FormDialog danger={!!loss?.queue_count} {...dialog} disabled={!loss} onSubmit={submit}>
      {children}
      {loss ? (
        <>
          <LossNotice loss={loss} byLimit={scope === "limits"} />
          {scope && <LossByQueue loss={loss} />}
          <LossFields loss={loss} offersMore={wasRefused} />
        </>
      ) : result instanceof Error ? (
        <Notice tone="bad">
          <span>The messages could not be counted: {visible(result.message)}</span>
          <button type="button" onClick={load}>
            Retry
          </button>
        </Notice>
      ) : (
        <p class="loading" role="status">
          Counting messages…
        </p>
      )}
    </FormDialog>
  );
}

/** Like `Confirm`, for a change that can remove messages. */
export function ConfirmRemoval({
  label,
  inRow,
  ...dialog
}: Omit<Props, "submit"> & { label: string; inRow?: boolean }) {
  return (
    <Action
      label={label}
      kind={inRow ? "quiet danger" : "danger"}
      dialog={<RemovalDialog {...dialog} submit={label} danger />}
    />
  );
}
