const TOKEN = /"[^"\\]*(?:\\.[^"\\]*)*"|[{[]\s*[}\]]|[{}[\],:]|[^\s{}[\],:"]+/g;
/** Deeper levels are not indented further, so that the output stays linear in the input. */
const MAX_INDENT = 20;

/** Indents JSON without converting its numbers. Returns `undefined` for other text. */
export function prettyJson(text: string): string | undefined {
  try {
    JSON.parse(text);
  } catch {
    return undefined;
  }
  let depth = 0;
  const newline = () => `\n${"  ".repeat(Math.min(depth, MAX_INDENT))}`;
  const layOut = (token: string) => {
    if (token === "{" || token === "[") {
      depth += 1;
      return token + newline();
    }
    if (token === "}" || token === "]") {
      depth -= 1;
      return newline() + token;
    }
    if (token === ",") return token + newline();
    return token === ":" ? ": " : token;
  };
  return (text.match(TOKEN) ?? []).map(layOut).join("");
}

/**
 * Like `JSON.parse`, but integers beyond 2^53 become opaque values that `JSON.stringify` restores
 * exactly. Browsers without `JSON.rawJSON` round them.
 */
export function parseExact(text: string): unknown {
  const { rawJSON } = JSON as { rawJSON?: (source: string) => unknown };
  return JSON.parse(text, (_key, value, context?: { source: string }) => {
    const isRounded = Number.isInteger(value) && !Number.isSafeInteger(value);
    return isRounded && rawJSON && context ? rawJSON(context.source) : value;
  });
}
