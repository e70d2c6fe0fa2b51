import { request, session } from "./client";

export type Tag = "management" | "policymaker" | "monitoring" | "administrator";

/** Whether the user's tags include the rights of `tag`. The broker makes the real decision. */
export function can(tag: Tag): boolean {
  const tags = session.value?.tags ?? [];
  return tag === "management" || tags.includes(tag) || tags.includes("administrator");
}

export async function loadSession() {
  session.set(await (await request("whoami")).json());
}

export async function logIn(username: string, password: string) {
  await request("login", { method: "POST", body: new URLSearchParams({ username, password }) });
  await loadSession();
}

export async function logOut() {
  await request("login", { method: "DELETE" });
  session.set(null);
}
