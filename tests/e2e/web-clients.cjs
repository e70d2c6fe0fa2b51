// Tests with MQTT.js and @stomp/stompjs for tests/mqtt_stomp/clients.rs.
//
// Usage: web-clients.cjs PORTS STEP..., in a directory that contains ca.pem, client.pem and
// client.key. PORTS is a JSON object with the port of each listener.

const assert = require("node:assert/strict");
const { EventEmitter, on } = require("node:events");
const { readFileSync } = require("node:fs");
const { createRequire } = require("node:module");
const { join } = require("node:path");

// `make test` installs the packages of the console tests.
const requirePackage = createRequire(join(__dirname, "../console/package.json"));
const mqtt = requirePackage("mqtt");
const { Client } = requirePackage("@stomp/stompjs");
const WebSocket = requirePackage("ws");

const ports = JSON.parse(process.argv[2]);
const ca = readFileSync("ca.pem");
const certificate = { cert: readFileSync("client.pem"), key: readFileSync("client.key") };
const guest = { user: "guest", password: "guest" };
const alice = { user: "alice", password: "secret" };

function url(listener) {
  const scheme = listener.replace(/^web_(mqtt|stomp)/, "ws");
  return `${scheme}://127.0.0.1:${ports[listener]}/ws`;
}

// Returns a function that waits for the arguments of the next event.
function inbox(emitter, name) {
  const events = on(emitter, name);
  return async () => (await events.next()).value;
}

function connectMqtt(listener, { user, password, ...socket }) {
  const options = { protocolVersion: 5, reconnectPeriod: 0, username: user, password };
  const wsOptions = { ca, ...socket };
  return new Promise((resolve, reject) => {
    const client = mqtt.connect(url(listener), { ...options, ...wsOptions, wsOptions });
    client.on("connect", () => resolve(client)).on("error", reject);
    client.stream.on("error", reject);
  });
}

function connectStomp(listener, { user, password, ...socket }) {
  return new Promise((resolve, reject) => {
    const client = new Client({
      webSocketFactory: () => new WebSocket(url(listener), ["v12.stomp"], { ca, ...socket }),
      connectHeaders: user ? { login: user, passcode: password } : {},
      reconnectDelay: 0,
      onConnect: () => resolve(client),
      onStompError: (frame) => reject(new Error(frame.headers.message)),
      onWebSocketError: (event) => reject(event.error),
    });
    client.activate();
  });
}

// Returns the listed connections, once there are `count` of them.
async function connections(count) {
  for (;;) {
    const response = await fetch(`http://127.0.0.1:${ports.http}/api/connections`, {
      headers: { authorization: `Basic ${btoa("guest:guest")}` },
    });
    const rows = await response.json();
    if (rows.length === count) return rows;
    await new Promise((resolve) => setTimeout(resolve, 20));
  }
}

async function exchange(mqttListener, stompListener, login, user) {
  const mqttClient = await connectMqtt(mqttListener, login);
  const stompClient = await connectStomp(stompListener, login);
  const nextMqtt = inbox(mqttClient, "message");
  await mqttClient.subscribeAsync("web/+", { qos: 2 });
  const frames = new EventEmitter();
  const nextStomp = inbox(frames, "frame");
  await new Promise((resolve) => {
    stompClient.watchForReceipt("subscribed", resolve);
    const headers = { receipt: "subscribed" };
    stompClient.subscribe("/topic/web.*", (frame) => frames.emit("frame", frame), headers);
  });

  // The second body is not UTF-8, so it cannot travel in a text frame.
  for (const body of [Buffer.from("é"), Buffer.alloc(70_000, "00ff", "hex")]) {
    const viaMqtt = () => {
      const properties = {
        contentType: "a/b",
        correlationData: Buffer.from("7"),
        userProperties: { custom: "x" },
      };
      return mqttClient.publishAsync("web/x", body, { qos: 2, properties });
    };
    const viaStomp = () => {
      const headers = { "content-type": "a/b", "correlation-id": "7", custom: "x" };
      const content = body.length > 2 ? { binaryBody: body } : { body: body.toString() };
      stompClient.publish({ destination: "/topic/web.x", headers, ...content });
    };
    for (const publish of [viaMqtt, viaStomp]) {
      await publish();
      const [topic, payload, { properties }] = await nextMqtt();
      const { contentType, correlationData, userProperties } = properties;
      assert.deepEqual(
        [topic, contentType, `${correlationData}`, userProperties.custom],
        ["web/x", "a/b", "7", "x"],
      );
      const [{ headers, binaryBody }] = await nextStomp();
      assert.deepEqual(
        [headers.destination, headers["content-type"], headers["correlation-id"], headers.custom],
        ["/topic/web.x", "a/b", "7", "x"],
      );
      assert(body.equals(payload) && body.equals(binaryBody), "the body has changed");
    }
  }

  const listed = (await connections(2)).map((row) => [row.protocol, row.ssl, row.user]);
  const protocol = mqttListener.startsWith("web_") ? "Web MQTT 5-0" : "MQTT 5-0";
  const expected = [
    [protocol, mqttListener.endsWith("s"), user],
    ["Web STOMP 1.2", stompListener.endsWith("s"), user],
  ];
  assert.deepEqual(listed.sort(), expected);
  await Promise.all([mqttClient.endAsync(), stompClient.deactivate()]);
  await connections(0);
}

async function assertAccepted(login) {
  await (await connectMqtt("web_mqtts", login)).endAsync();
  await (await connectStomp("web_stomps", login)).deactivate();
}

async function assertRefused(login, reason) {
  await assert.rejects(connectMqtt("web_mqtts", login), reason);
  await assert.rejects(connectStomp("web_stomps", login), reason);
}

const steps = {
  async messages() {
    await exchange("mqtt", "web_stomp", guest, "guest");
    await exchange("web_mqtt", "web_stomp", guest, "guest");
    await exchange("web_mqtts", "web_stomps", guest, "guest");
    await exchange("mqtts", "web_stomps", certificate, "alice");
    await exchange("web_mqtts", "web_stomps", certificate, "alice");
  },

  // A browser on the broker's host connects from loopback, and presents its certificate, for any
  // page that asks it to.
  async "unlisted-origins"() {
    for (const login of [guest, {}, certificate]) {
      for (const origin of ["http://localhost:8080", "https://127.0.0.1"]) {
        await assertAccepted({ ...login, origin });
      }
      for (const origin of ["https://app.example", "http://localhost.example", "null"]) {
        await assertRefused({ ...login, origin }, /Bad User Name or Password|Bad CONNECT/);
      }
    }
    await assertAccepted({ ...alice, origin: "https://app.example" });
  },

  async "listed-origins"() {
    for (const login of [guest, {}, certificate]) {
      await assertAccepted({ ...login, origin: "https://app.example" });
    }
    await assertRefused({ ...alice, origin: "https://other.example" }, /403/);
  },
};

async function main() {
  // Without a pending timer, node would exit successfully if an awaited event never came.
  setTimeout(() => assert.fail("timed out"), 60_000);
  for (const step of process.argv.slice(3)) await steps[step]();
  process.exit(0);
}

main();
