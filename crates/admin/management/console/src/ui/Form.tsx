import type { ComponentChildren } from "preact";
import { useState } from "preact/hooks";
import { visible } from "../lib/format";
import { Notice } from "./layout";

export class Values extends FormData {
  text(name: string): string {
    return String(this.get(name) ?? "");
  }

  /** The non-empty items of a comma-separated field. */
  list(name: string): string[] {
    return this.text(name)
      .split(",")
      .map((item) => item.trim())
      .filter(Boolean);
  }
}

export interface FormProps {
  /** The label of the submit button. */
  submit: string;
  danger?: boolean;
  disabled?: boolean;
  /** The form shows what this throws. */
  onSubmit: (values: Values) => Promise<unknown>;
  onCancel?: () => void;
  children?: ComponentChildren;
}

export function Form({ submit, danger, disabled, onSubmit, onCancel, children }: FormProps) {
  const [busy, setBusy] = useState(false);
  const [error, setError] = useState<string>();
  const run = async (form: HTMLFormElement) => {
    setBusy(true);
    setError(undefined);
    try {
      await onSubmit(new Values(form));
    } catch (failure) {
      setError((failure as Error).message);
    }
    setBusy(false);
  };
  return (
    <form
      class="form"
      onSubmit={(event) => {
        event.preventDefault();
        if (!busy) void run(event.currentTarget);
      }}
    >
      {children}
      {error && <Notice tone="bad">{visible(error)}</Notice>}
      <div class="actions">
        {onCancel && (
          <button type="button" onClick={onCancel}>
            Cancel
          </button>
        )}
        <button
          class={danger ? "danger solid" : "primary"}
          disabled={disabled}
          aria-disabled={busy}
        >
          {submit}
        </button>
      </div>
    </form>
  );
}
