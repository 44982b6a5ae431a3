// rocketmq-client-nodejs, driven by the commands that chaos/apache/driver.py describes.
'use strict';

const readline = require('node:readline');
const {
  ConsumeResult, ConsumeResultSuspend, FilterExpression, LitePushConsumerImpl, Producer, PushConsumer, SimpleConsumer,
} = require('rocketmq-client-nodejs');

const RESOLUTIONS = { UNKNOWN: 0, COMMIT: 1, ROLLBACK: 2 };
const RESULTS = { ...ConsumeResult, SUSPEND: ConsumeResultSuspend.of(2000) };
const SQL_FILTER = 2;
const FULL_SYNC_MS = 30000;
const clients = new Map();
const startedMs = new Map();
const transactions = new Map();
const received = new Map();
const answers = [];

const operations = {
  async open({ client, kind, endpoints, topic, group, tags, sql, user, secret }) {
    const common = { endpoints, namespace: '', requestTimeout: 10000 };
    if (user) common.sessionCredentials = { accessKey: user, accessSecret: secret };
    const filter = sql ? new FilterExpression(sql, SQL_FILTER) : tags;
    const consumer = { ...common, consumerGroup: group, subscriptions: new Map([[topic, filter]]) };
    if (kind === 'producer') {
      const checker = { check: async view => RESOLUTIONS[await ask(client, view)] };
      clients.set(client, new Producer({ ...common, topic, checker }));
    } else if (kind === 'simple') {
      clients.set(client, new SimpleConsumer({ ...consumer, awaitDuration: 5000 }));
    } else {
      const messageListener = { consume: async view => RESULTS[await ask(client, view)] };
      clients.set(client, kind === 'lite-push'
        ? new LitePushConsumerImpl({ ...common, consumerGroup: group, bindTopic: topic, messageListener })
        : new PushConsumer({ ...consumer, messageListener }));
    }
    await clients.get(client).startup();
    startedMs.set(client, Date.now());
  },

  async send({ client, topic, key, body, tag, note, group, due_s, half, lite_topic, priority }) {
    const message = { topic, tag, keys: [key], body: Buffer.from(body), properties: new Map([['note', note]]) };
    if (group) message.messageGroup = group;
    if (lite_topic) message.liteTopic = lite_topic;
    if (priority !== undefined) message.priority = priority;
    if (due_s) message.deliveryTimestamp = new Date(due_s * 1000);
    const transaction = half ? clients.get(client).beginTransaction() : undefined;
    const receipt = await clients.get(client).send(message, transaction);
    transactions.set(receipt.messageId, transaction);
    return { message_id: receipt.messageId, handle: receipt.recallHandle };
  },

  async receive({ client, invisible_s }) {
    const views = await clients.get(client).receive(16, invisible_s * 1000);
    views.forEach(view => received.set(client + view.messageId, view));
    return views.map(described);
  },

  commit: ({ message_id }) => transactions.get(message_id).commit(),
  rollback: ({ message_id }) => transactions.get(message_id).rollback(),
  recall: ({ client, topic, handle }) => clients.get(client).recallMessage(topic, handle),
  ack: ({ client, message_id }) => clients.get(client).ack(received.get(client + message_id)),
  change: ({ client, message_id, invisible_s }) =>
    clients.get(client).changeInvisibleDuration(received.get(client + message_id), invisible_s * 1000),
  subscribe: ({ client, lite_topic }) => clients.get(client).subscribeLite(lite_topic),
  async unsubscribe({ client, lite_topic }) {
    await avoidFullSync(client);
    await clients.get(client).unsubscribeLite(lite_topic);
  },
  subscriptions: () => null, // The client ignores evictions, so its set is out of date.
  close: ({ client }) => clients.get(client).shutdown(),
};

// The client regularly sends its whole set of lite topics. If it does so while it is waiting for the
// response to an unsubscription, the set still has the name, and the client subscribes again.
async function avoidFullSync(client) {
  const marginMs = 2000;
  const phaseMs = (Date.now() - startedMs.get(client) + marginMs) % FULL_SYNC_MS;
  if (phaseMs < 2 * marginMs) await new Promise(resolve => setTimeout(resolve, 2 * marginMs - phaseMs));
}

function ask(client, view) {
  return new Promise(resolve => write({ callback: answers.push(resolve) - 1, client, message: described(view) }));
}

function described(view) {
  return {
    message_id: view.messageId,
    key: view.keys.join(' '),
    body: view.corrupted ? 'corrupted' : view.body.toString(),
    tag: view.tag,
    note: view.properties.get('note'),
    group: view.messageGroup || '',
    lite_topic: view.liteTopic,
    priority: view.priority,
    attempt: view.deliveryAttempt,
  };
}

function withCauses(error) {
  return error.cause ? `${error}; ${withCauses(error.cause)}` : String(error);
}

function write(line) {
  console.log(JSON.stringify(line));
}

readline.createInterface({ input: process.stdin })
  .on('close', () => process.exit(0))
  .on('line', async line => {
    const command = JSON.parse(line);
    if (command.answer) return answers[command.callback](command.answer);
    try {
      write({ id: command.id, result: await operations[command.op](command) });
    } catch (error) {
      write({ id: command.id, error: withCauses(error) });
    }
  });
