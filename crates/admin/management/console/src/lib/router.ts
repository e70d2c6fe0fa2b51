import { Store } from "./store";

/** A template tag that percent-encodes each value as one path segment. */
export function path(parts: TemplateStringsArray, ...names: string[]): string {
  return String.raw(parts, ...names.map(encodeURIComponent));
}

export type Query = Record<string, string | number | boolean | undefined>;

/** Adds parameters to a relative URL. Empty ones are removed. */
export function withQuery(url: string, query: Query): string {
  const [base = "", search] = url.split(/\?(.*)/s);
  const params = new URLSearchParams(search);
  for (const [key, value] of Object.entries(query)) {
    if (value) params.set(key, String(value));
    else params.delete(key);
  }
  return String(params) ? `${base}?${params}` : base;
}

const currentUrl = () => location.hash.replace(/^#\/?/, "");

function parse() {
  const [page = "", search] = currentUrl().split(/\?(.*)/s);
  return { page, params: new URLSearchParams(search) };
}

export const route = new Store(parse());
addEventListener("hashchange", () => route.set(parse()));

/** The link to a page. It keeps the selected virtual host and chart range. */
export function href(page: string, query: Query = {}): string {
  const kept = (key: string) => route.value.params.get(key) ?? "";
  return `#/${withQuery(page, { vhost: kept("vhost"), range: kept("range"), ...query })}`;
}

/** Leaves the current page at once, so that it makes no further requests. */
export function navigate(page: string, query?: Query) {
  history.pushState(null, "", href(page, query));
  route.set(parse());
}

/** Changes the URL without loading it or adding a history entry. */
export function replaceUrl(url: string) {
  history.replaceState(null, "", url);
  route.set(parse());
}

/** Changes parameters of the current view without adding a history entry. */
export function setParams(query: Query) {
  replaceUrl(`#/${withQuery(currentUrl(), query)}`);
}

export function useParam(key: string): string {
  return route.use().params.get(key) ?? "";
}

/** Returns the decoded `*` segments of `pattern` if `page` matches it. */
export function match(pattern: string, page: string): string[] | undefined {
  const [expected, actual] = [pattern.split("/"), page.split("/")];
  const fits = (part: string, i: number) => (part === "*" ? actual[i] : part === actual[i]);
  if (expected.length !== actual.length || !expected.every(fits)) return undefined;
  try {
    return actual.filter((_, i) => expected[i] === "*").map(decodeURIComponent);
  } catch {
    return undefined;
  }
}
