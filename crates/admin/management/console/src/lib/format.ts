type Maybe = number | null | undefined;

/** Stands for a value that the broker did not report, which is different from zero. */
export const MISSING = "–";

const optional = (format: (value: number) => string) => (value: Maybe) =>
  value == null ? MISSING : format(value);
const decimal = (options: Intl.NumberFormatOptions) => new Intl.NumberFormat("en", options).format;
const tenths = decimal({ maximumFractionDigits: 1 });

export const count = optional(decimal({ maximumFractionDigits: 0 }));
export const compact = optional(decimal({ notation: "compact", maximumFractionDigits: 2 }));
export const percent = optional(decimal({ style: "percent" }));
export const rate = optional((value) => `${(value < 100 ? tenths : count)(value)}/s`);
export const dateTime = optional((ms) =>
  new Date(ms).toLocaleString(undefined, { dateStyle: "medium", timeStyle: "medium" }),
);

export const bytes = optional((value) => {
  const power = Math.min(4, Math.floor(Math.log2(Math.max(1, value)) / 10));
  return `${tenths(value / 1024 ** power)} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
});
export const byteRate = optional((value) => `${bytes(value)}/s`);

export const duration = optional((ms) => {
  const seconds = Math.max(0, Math.floor(ms / 1000));
  const minutes = Math.floor(seconds / 60);
  const hours = Math.floor(minutes / 60);
  if (hours >= 24) return `${Math.floor(hours / 24)} d ${hours % 24} h`;
  if (hours > 0) return `${hours} h ${minutes % 60} min`;
  return minutes > 0 ? `${minutes} min ${seconds % 60} s` : `${seconds} s`;
});
export const age = optional((since) => duration(Date.now() - since));

export const plural = (amount: number, noun: string) =>
  `${count(amount)} ${noun}${amount === 1 ? "" : "s"}`;
/** A queue that is down reports no counts, but may hold messages. */
export const amount = (messages: number | undefined, noun: string) =>
  messages === undefined ? `all ${noun}s` : plural(messages, noun);
export const yesNo = (flag: boolean) => (flag ? "Yes" : "No");

/** Escapes the invisible characters with which one name could pose as another. */
export const visible = (text: string) =>
  text.replace(
    /[\p{Cc}\p{Bidi_Control}\u200b\u2028\u2029\u2060\ufeff]/gu,
    (character) => `\\u${character.charCodeAt(0).toString(16).padStart(4, "0")}`,
  );

export const valueText = (value: unknown) =>
  typeof value === "string" ? value : JSON.stringify(value);
