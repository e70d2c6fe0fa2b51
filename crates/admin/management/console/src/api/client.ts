import { parseExact } from "../lib/json";
import { Store } from "../lib/store";
import { toast } from "../ui/toast";
import { accessToken, dropTokens, storedToken } from "./sso";
import type { CurrentUser } from "./types";

const TOKEN_REJECTED =
  "The broker rejected your access token, which has expired or is not valid for this broker. " +
  "Log in again. If that fails, ask an administrator to check the broker's log.";

const SESSION_ENDED =
  "Your session has ended: it has expired or was logged out, or your account has changed. " +
  "Log in again.";

/** The nodes whose clients the latest listing lacks. */
export const missingNodes = new Store<string | null>(null);

/** The current user: `null` if logged out, `undefined` until that is known. */
export const session = new Store<CurrentUser | null | undefined>(undefined);

/** Why a login failed or ended. The login page shows it. */
export const loginError = new Store<string | undefined>(undefined);

/** Forgets the user and any tokens, which shows the login page. */
export function endSession(error?: string) {
  dropTokens();
  loginError.set(error);
  session.set(null);
}

export class ApiError extends Error {
  /** `status` is 0 if there was no response. `code` is the `error` field of the response. */
  constructor(
    readonly status: number,
    readonly code: string,
    reason: string,
  ) {
    super(reason);
  }

  get isForbidden() {
    return this.code === "not_authorised" || this.status === 403;
  }
}

/** Sends a request to a path below `api/`. Throws an `ApiError` unless it succeeds. */
export async function request(url: string, init: RequestInit = {}): Promise<Response> {
  // The browser would resolve these segments and address a different object.
  if (/^[^?]*\/\.\.?(\/|\?|$)/.test(url)) {
    throw new ApiError(
      400,
      "unaddressable",
      'Browsers cannot address objects named "." or "..". Use leveretctl or an AMQP client.',
    );
  }
  const token = await accessToken();
  const headers = new Headers(init.headers);
  headers.set("X-Requested-With", "leveret");
  if (token) headers.set("Authorization", `Bearer ${token}`);
  const response = await fetch(`api/${url}`, { ...init, headers, cache: "no-store" }).catch(() => {
    throw new ApiError(0, "unreachable", "The broker did not respond.");
  });
  const behind = response.headers.get("leveret-nodes-behind");
  if (behind) toast(`The change has not been applied on ${behind} yet.`, "warn");
  if (/connections|channels|consumers/.test(url))
    missingNodes.set(response.headers.get("leveret-nodes-missing"));
  if (response.ok) return response;
  const { error = "", reason, detail } = await response.json().catch(() => ({}));
  // A missing permission is also a 401, but spelled `not_authorised`. A late response to a token
  // that has been replaced says nothing about the current one.
  if (response.status === 401 && error === "not_authorized" && token === storedToken()) {
    if (token) endSession(TOKEN_REJECTED);
    else if (session.value) endSession(SESSION_ENDED);
    else session.set(null);
  }
  throw new ApiError(
    response.status,
    error,
    String(detail ?? reason ?? `The request failed with status ${response.status}.`),
  );
}

/** Sends a JSON body, given as a value or a file, and returns the JSON response, if any. */
export async function send<T = void>(
  method: "PUT" | "POST" | "DELETE",
  url: string,
  body?: object,
): Promise<T> {
  const response = await request(url, {
    method,
    headers: { "Content-Type": "application/json" },
    body: body instanceof Blob ? body : JSON.stringify(body),
  });
  const text = await response.text();
  return (text ? parseExact(text) : undefined) as T;
}

/** Whether an object exists. Throws if that is unknown, so that a `PUT` cannot replace it unseen. */
export async function exists(url: string): Promise<boolean> {
  try {
    await request(url);
    return true;
  } catch (error) {
    if (error instanceof ApiError && error.status === 404) return false;
    throw error;
  }
}

/** Declares a queue or an exchange. Returns a remark if it existed already. */
export async function declare(url: string, body: object): Promise<string | undefined> {
  const headers = { "Content-Type": "application/json" };
  const { status } = await request(url, { method: "PUT", headers, body: JSON.stringify(body) });
  return status === 201 ? undefined : "It already exists with these settings. Nothing has changed.";
}

/** Saves a response as a file. A plain link would lack the `X-Requested-With` header. */
export async function download(url: string, fileName: string) {
  const link = document.createElement("a");
  link.href = URL.createObjectURL(await (await request(url)).blob());
  link.download = fileName;
  link.click();
  setTimeout(() => URL.revokeObjectURL(link.href), 60_000);
}
