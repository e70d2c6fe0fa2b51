import { visible } from "../lib/format";
import { Store } from "../lib/store";
import type { Tone } from "./text";

const VISIBLE_MS = 6000;
const MAX_TOASTS = 4;

const toasts = new Store<{ text: string; tone: Tone }[]>([]);

export function toast(text: string, tone: Tone = "good") {
  const added = { text, tone };
  toasts.set([...toasts.value, added].slice(-MAX_TOASTS));
  setTimeout(() => toasts.set(toasts.value.filter((other) => other !== added)), VISIBLE_MS);
}

export const toastError = (error: Error) => toast(error.message, "bad");

export function Toasts() {
  return (
    <div class="toasts" role="status" aria-atomic="false">
      {toasts.use().map((item) => (
        <div key={item} class={`toast status ${item.tone}`}>
          {visible(item.text)}
        </div>
      ))}
    </div>
  );
}
