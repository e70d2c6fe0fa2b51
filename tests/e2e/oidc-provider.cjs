// An OpenID Connect provider for tests/authentication.rs. Prints its URL, then answers each input
// line: `rotate` replaces the signing key, and a JSON object of claims yields a token.

const { createServer } = require("node:http");
const { createRequire } = require("node:module");
const { join } = require("node:path");
const { createInterface } = require("node:readline");

// `make test` installs the packages of the console tests.
const requirePackage = createRequire(join(__dirname, "../console/package.json"));
const { OAuth2Server } = requirePackage("oauth2-mock-server");

async function createProvider(url) {
  const provider = new OAuth2Server();
  provider.issuer.url = url;
  await provider.issuer.keys.generate("RS256");
  return provider;
}

async function main() {
  let provider;
  const server = createServer((request, response) =>
    provider.service.requestHandler(request, response),
  );
  await new Promise((resolve) => server.listen(0, "127.0.0.1", resolve));
  const url = `http://127.0.0.1:${server.address().port}`;
  provider = await createProvider(url);
  console.log(url);
  for await (const line of createInterface({ input: process.stdin })) {
    if (line === "rotate") {
      provider = await createProvider(url);
      console.log("rotated");
    } else {
      const { expiresIn, ...claims } = JSON.parse(line);
      const scopesOrTransform = (_header, payload) => Object.assign(payload, claims);
      console.log(await provider.issuer.buildToken({ expiresIn, scopesOrTransform }));
    }
  }
  process.exit(0);
}

main();
