import { ApiError, endSession, request, session } from "./client";
import { finishSingleSignOn, storedToken } from "./sso";

const NO_MANAGEMENT_TAG =
  "You are authenticated, but your access token grants no management tag. Ask an administrator " +
  "for a scope with the tag management, policymaker, monitoring or administrator.";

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
    await loadSession();
  } catch (error) {
    if (!storedToken()) session.set(null);
    else if (error instanceof ApiError && error.isForbidden) endSession(NO_MANAGEMENT_TAG);
    else endSession((error as Error).message);
  }
}

export async function logIn(username: string, password: string) {
  await request("login", { method: "POST", body: new URLSearchParams({ username, password }) });
  await loadSession();
}

export async function logOut() {
  // Tokens are dropped even if the broker is unreachable. Only the broker can remove a cookie.
  if (storedToken()) endSession();
  await request("login", { method: "DELETE" });
  endSession();
}
