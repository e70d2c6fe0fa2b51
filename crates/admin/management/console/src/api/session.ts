import { navigate } from "../lib/router";
import { ApiError, endSession, request, session } from "./client";
import { finishSingleSignOn, storedToken } from "./sso";

const NO_MANAGEMENT_TAG =
  "You are authenticated, but your access token grants no management tag. Ask an administrator " +
  "for a scope with the tag management, policymaker, monitoring or administrator.";

const NOT_CONFIRMED =
  "You are logged out here, but the broker has not confirmed it. The console tells it again " +
  "when this page is next loaded.";

/** Set while the browser has a cookie that only the broker can remove. */
const PENDING_LOGOUT = `leveret.logout.${location.pathname}`;

// All tabs share the cookie.
const tabs = new BroadcastChannel(`leveret.session.${location.pathname}`);
tabs.onmessage = () => void (storedToken() || restoreSession());

export type Tag = "management" | "policymaker" | "monitoring" | "administrator";

/** Whether the user's tags include the rights of `tag`. The broker makes the real decision. */
export function can(tag: Tag | Tag[]): boolean {
  if (Array.isArray(tag)) return tag.some(can);
  const tags = session.value?.tags ?? [];
  return tag === "management" || tags.includes(tag) || tags.includes("administrator");
}

async function loadSession() {
  session.set(await (await request("whoami")).json());
}

/** Determines the user when the page loads. */
export async function restoreSession() {
  try {
    await finishSingleSignOn();
  } catch (error) {
    return endSession((error as Error).message);
  }
  try {
    if (storage()?.getItem(PENDING_LOGOUT)) await finishLogout();
    await loadSession();
  } catch (error) {
    if (!storedToken()) session.set(null);
    else if (error instanceof ApiError && error.isForbidden) endSession(NO_MANAGEMENT_TAG);
    else endSession((error as Error).message);
  }
}

export async function logIn(username: string, password: string) {
  if (storage()?.getItem(PENDING_LOGOUT)) await finishLogout().catch(() => {});
  await request("login", { method: "POST", body: new URLSearchParams({ username, password }) });
  storage()?.removeItem(PENDING_LOGOUT);
  await loadSession();
  tabs.postMessage("login");
}

export async function logOut() {
  storage()?.setItem(PENDING_LOGOUT, "true");
  endSession(await finishLogout().catch(() => NOT_CONFIRMED));
  navigate("", { vhost: "" });
  tabs.postMessage("logout");
}

async function finishLogout(): Promise<undefined> {
  await request("login", { method: "DELETE", signal: AbortSignal.timeout(5000) });
  storage()?.removeItem(PENDING_LOGOUT);
}

/** Even reading `localStorage` throws if storage is blocked. */
function storage(): Storage | undefined {
  try {
    return localStorage;
  } catch {
    return undefined;
  }
}
