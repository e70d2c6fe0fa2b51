import { isValidElement, type ComponentChildren, type VNode } from "preact";
import { useLayoutEffect, useRef, useState } from "preact/hooks";
import { session } from "../api/client";
import { refreshAll } from "../api/resource";
import { route } from "../lib/router";
import { Store } from "../lib/store";
import { Form, type FormProps, type Values } from "./Form";
import { toast } from "./toast";

// The dialog lives outside the page, so that it keeps its target if polling reorders a table.
const current = new Store<VNode | undefined>(undefined);
route.subscribe(() => current.set(undefined));
session.subscribe(() => current.set(undefined));

export const openDialog = (dialog: VNode) => current.set(dialog);

export const DialogOutlet = () => current.use() ?? null;

/** A button that opens `dialog`. */
export function Action({
  label,
  kind,
  dialog,
}: {
  label: string;
  kind?: "primary" | "danger" | "quiet" | "quiet danger";
  dialog: VNode;
}) {
  return (
    <button class={kind} aria-haspopup="dialog" onClick={() => openDialog(dialog)}>
      {label}
    </button>
  );
}

export interface DialogProps extends Omit<FormProps, "onCancel"> {
  title: string;
  /** The toast after success. */
  done?: string;
  /** The dialog stays open to show an element that this returns. A string replaces the toast. */
  onSubmit: (values: Values) => Promise<unknown>;
}

/** A modal form that makes a change and then reloads the page's data. */
export function FormDialog({ title, done, onSubmit, ...form }: DialogProps) {
  const dialog = useRef<HTMLDialogElement>(null);
  const [outcome, setOutcome] = useState<ComponentChildren>();
  useLayoutEffect(() => dialog.current?.showModal(), []);
  const close = () => dialog.current?.close();
  const submit = async (values: Values) => {
    const result = await onSubmit(values);
    refreshAll();
    if (typeof result === "string") toast(result, "warn");
    else if (done) toast(done);
    if (isValidElement(result)) setOutcome(result);
    else close();
  };
  return (
    <dialog ref={dialog} aria-labelledby="dialog-title" onClose={() => current.set(undefined)}>
      <h2 id="dialog-title">{title}</h2>
      {outcome ? (
        <div class="form">
          <div class="stack" role="status">
            {outcome}
          </div>
          <div class="actions">
            <button ref={focus} onClick={close}>
              Close
            </button>
          </div>
        </div>
      ) : (
        <Form {...form} onSubmit={submit} onCancel={close} />
      )}
    </dialog>
  );
}

function focus(element: HTMLElement | null) {
  // Preact sets references before a new subtree is attached.
  queueMicrotask(() => element?.focus());
}

/** A button for a destructive change. The children say what will be lost. */
export function Confirm({
  label,
  inRow,
  ...dialog
}: Omit<DialogProps, "submit" | "danger"> & { label: string; inRow?: boolean }) {
  return (
    <Action
      label={label}
      kind={inRow ? "quiet danger" : "danger"}
      dialog={<FormDialog {...dialog} submit={label} danger />}
    />
  );
}
