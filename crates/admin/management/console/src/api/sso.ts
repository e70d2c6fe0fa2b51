// The single sign-on state of this tab. `sessionStorage` keeps it across redirects and reloads.
import { replaceUrl } from "../lib/router";
import type { Authorization, AuthSettings, Tokens } from "./oauth";

const RENEWAL_RETRY_MS = 10_000;

interface Stored {
  login: { authorization: Authorization; hash: string };
  tokens: Tokens;
}

function read<K extends keyof Stored>(key: K): Stored[K] | undefined {
  try {
    return JSON.parse(sessionStorage.getItem(storageKey(key)) ?? "");
  } catch {
    // A password login must work in a browser that blocks storage.
    return undefined;
  }
}

function write<K extends keyof Stored>(key: K, value: Stored[K] | undefined) {
  if (value) sessionStorage.setItem(storageKey(key), JSON.stringify(value));
  else if (read(key)) sessionStorage.removeItem(storageKey(key));
}

/** Includes the path prefix, because several clusters may share an origin. */
const storageKey = (key: string) => `leveret.sso.${key}:${location.pathname}`;

export const storedToken = () => read("tokens")?.access;
export const dropTokens = () => write("tokens", undefined);

/** Leaves the console for the provider's login page. */
export async function startSingleSignOn(settings: AuthSettings) {
  const { authorize } = await import("./oauth");
  const { url, authorization } = await authorize(settings, location.origin + location.pathname);
  write("login", { authorization, hash: location.hash });
  location.assign(url);
}

/** If the provider has just redirected to the console, gets tokens and restores the view. */
export async function finishSingleSignOn() {
  const params = new URLSearchParams(location.search);
  if (!params.has("code") && !params.has("error")) return;
  const login = read("login");
  write("login", undefined);
  replaceUrl(location.pathname + (login?.hash ?? ""));
  // Going back in the history can repeat the redirect of a completed login.
  if (!login && storedToken()) return;
  if (!login) throw new Error("This single sign-on was not started in this tab. Log in again.");
  const { redeem } = await import("./oauth");
  write("tokens", await redeem(login.authorization, params));
}

/** Concurrent requests share one renewal, because a refresh token may be valid only once. */
let renewal: Promise<void> | undefined;

/** The access token, if there is one. Renews it first if it is about to expire. */
export async function accessToken(): Promise<string | undefined> {
  const tokens = read("tokens");
  if (tokens?.refresh && Date.now() >= (tokens.renewAt ?? Infinity))
    await (renewal ??= renewTokens(tokens, tokens.refresh).finally(() => (renewal = undefined)));
  return storedToken();
}

async function renewTokens(old: Tokens, refresh: string) {
  const tokens = await import("./oauth")
    .then(({ renew }) => renew(old.provider, refresh))
    .catch((error) => {
      // The old token remains in use until the broker rejects it.
      console.warn(`Failed to renew the access token. ${error.message}`);
      return { ...old, renewAt: Date.now() + RENEWAL_RETRY_MS };
    });
  // The user may have logged out meanwhile.
  if (storedToken() === old.access) write("tokens", tokens);
}
