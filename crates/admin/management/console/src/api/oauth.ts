// The OAuth 2 authorization code flow with PKCE, for a public client. This module is loaded on
// demand, so other modules must import only its types statically.
import * as oauth from "oauth4webapi";
import type { AuthSettings as Settings } from "./types";

const TIMEOUT_MS = 10_000;
/** A token is renewed this long before it expires, or after half its lifetime if that is later. */
const RENEWAL_MARGIN_SECONDS = 60;

/** All fields are set if `oauth_enabled` is. */
export type AuthSettings = Required<Settings>;

interface Provider {
  server: oauth.AuthorizationServer;
  client: oauth.Client;
}

/** The state of a login while the browser is at the provider. */
export interface Authorization {
  provider: Provider;
  redirectUri: string;
  state: string;
  verifier: string;
}

export interface Tokens {
  provider: Provider;
  access: string;
  refresh?: string;
  /** In milliseconds since the epoch. Absent if the provider did not state a lifetime. */
  renewAt?: number;
}

/** Discovers the provider's endpoints, and returns the URL of its login page. */
export async function authorize(settings: AuthSettings, redirectUri: string) {
  // Browsers offer SHA-256, which PKCE needs, only in secure contexts.
  if (!isSecureContext) throw new Error("Single sign-on requires the console to use HTTPS.");
  const server = await call(settings.oauth_provider_url, async (options) => {
    const issuer = new URL(settings.oauth_provider_url);
    return oauth.processDiscoveryResponse(issuer, await oauth.discoveryRequest(issuer, options));
  });
  if (!/^https?:\/\//.test(server.authorization_endpoint ?? ""))
    throw new Error(`The identity provider ${server.issuer} has no valid authorization endpoint.`);

  const client = { client_id: settings.oauth_client_id };
  const state = oauth.generateRandomState();
  const verifier = oauth.generateRandomCodeVerifier();
  const url = new URL(server.authorization_endpoint!);
  for (const [name, value] of Object.entries({
    ...client,
    response_type: "code",
    redirect_uri: redirectUri,
    scope: settings.oauth_scopes || "openid profile",
    // Auth0 needs this to issue a JWT. Entra ID rejects the standard parameter, `resource`.
    audience: settings.oauth_resource_id,
    state,
    code_challenge: await oauth.calculatePKCECodeChallenge(verifier),
    code_challenge_method: "S256",
  }))
    if (value) url.searchParams.set(name, value);
  const authorization: Authorization = {
    provider: { server, client },
    redirectUri,
    state,
    verifier,
  };
  return { url, authorization };
}

/** Validates the parameters that the provider added to the redirect URI, and redeems the code. */
export function redeem(authorization: Authorization, params: URLSearchParams): Promise<Tokens> {
  const { provider, redirectUri, state, verifier } = authorization;
  const { server, client } = provider;
  return call(server.issuer, async (options) => {
    const response = await oauth.authorizationCodeGrantRequest(
      server,
      client,
      oauth.None(),
      oauth.validateAuthResponse(server, client, params, state),
      redirectUri,
      verifier,
      options,
    );
    const grant = await oauth.processAuthorizationCodeResponse(server, client, response);
    return toTokens(provider, grant);
  });
}

export function renew(provider: Provider, refresh: string): Promise<Tokens> {
  const { server, client } = provider;
  return call(server.issuer, async (options) => {
    const response = await oauth.refreshTokenGrantRequest(
      server,
      client,
      oauth.None(),
      refresh,
      options,
    );
    const grant = await oauth.processRefreshTokenResponse(server, client, response);
    return toTokens(provider, { ...grant, refresh_token: grant.refresh_token ?? refresh });
  });
}

function toTokens(provider: Provider, grant: oauth.TokenEndpointResponse): Tokens {
  const { access_token: access, refresh_token: refresh, expires_in: lifetime } = grant;
  if (lifetime === undefined) return { provider, access, refresh };
  const seconds = Math.max(lifetime - RENEWAL_MARGIN_SECONDS, lifetime / 2);
  return { provider, access, refresh, renewAt: Date.now() + 1000 * seconds };
}

/** Runs an exchange with the provider. Throws an error with a message for the user. */
async function call<T>(issuer: string, exchange: (options: object) => Promise<T>): Promise<T> {
  try {
    return await exchange({
      signal: AbortSignal.timeout(TIMEOUT_MS),
      [oauth.allowInsecureRequests]: issuer.startsWith("http:"),
    });
  } catch (error) {
    throw new Error(`The identity provider ${issuer} ${describe(error)}`);
  }
}

function describe(error: unknown): string {
  if (error instanceof oauth.AuthorizationResponseError || error instanceof oauth.ResponseBodyError)
    return `refused the login: ${[error.error, error.error_description].filter(Boolean).join(": ")}`;
  if (error instanceof oauth.WWWAuthenticateChallengeError)
    return "requires client authentication. Register the console as a public client.";
  // `fetch` reports CORS and network failures alike.
  if (error instanceof TypeError || error instanceof DOMException)
    return `did not respond. Check that it is reachable and allows the origin ${origin} (CORS).`;
  return `sent an invalid response: ${(error as Error).message}`;
}
