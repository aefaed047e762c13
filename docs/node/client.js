// Bulk jobs on a Zoofleet cluster: a client of the service zoofleet.v1.Jobs, made from protos/ when it starts.

import { randomUUID } from "node:crypto";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import { readFile } from "node:fs/promises";
import { setTimeout as sleep } from "node:timers/promises";
import { fileURLToPath } from "node:url";
import grpc from "@grpc/grpc-js";
import { loadSync } from "@grpc/proto-loader";

const here = fileURLToPath(new URL(".", import.meta.url));
const definition = loadSync("zoofleet/v1/jobs.proto", {
  includeDirs: [fileURLToPath(new URL("../../protos", import.meta.url)), here],
  enums: String,
  longs: Number,
  defaults: true,
  oneofs: true,
});
const { Jobs } = grpc.loadPackageDefinition(definition).zoofleet.v1;
const Item = definition["zoofleet.v1.Item"];
const Result = definition["zoofleet.v1.Result"];

// A message has 4 MiB at most, so larger items travel in parts.
const PART_BYTES = 2 * 1024 * 1024;

// How a stream ends whose scheduler has ended.
const CUT_OFF = [grpc.status.UNAVAILABLE, grpc.status.CANCELLED];

// gRPC repeats a call while no scheduler answers. That is safe for all methods: a job's request id makes it once.
const SERVICE_CONFIG = {
  loadBalancingConfig: [{ round_robin: {} }],
  methodConfig: [
    {
      name: [{ service: "zoofleet.v1.Jobs" }],
      retryPolicy: {
        maxAttempts: 5,
        initialBackoff: "0.2s",
        maxBackoff: "5s",
        backoffMultiplier: 2,
        retryableStatusCodes: ["UNAVAILABLE"],
      },
    },
  ],
};

export class JobsClient {
  #stub;
  #timeout;

  // address: host:port of a scheduler.
  // ca: file with the authorities that sign its certificate; without one the connection is not encrypted.
  // token: says who you are; only over TLS.
  // timeout: milliseconds that a call may take, but for `results`, which lasts as long as the job.
  constructor(address, { ca, token, timeout = 60_000 } = {}) {
    if (token && !ca) {
      throw new Error("a token needs TLS; give ca too");
    }
    let credentials = ca ? grpc.credentials.createSsl(readFileSync(ca)) : grpc.credentials.createInsecure();
    if (token) {
      const metadata = new grpc.Metadata();
      metadata.set("authorization", `Bearer ${token}`);
      credentials = grpc.credentials.combineChannelCredentials(
        credentials,
        grpc.credentials.createFromMetadataGenerator((_, done) => done(null, metadata)),
      );
    }
    const isLocal = /^(localhost|127\.[\d.]+|\[::1\]):/.test(address);
    this.#stub = new Jobs(address, credentials, {
      "grpc.service_config": JSON.stringify(SERVICE_CONFIG),
      "grpc.enable_http_proxy": isLocal ? 0 : 1,
    });
    this.#timeout = timeout;
  }

  close() {
    this.#stub.close();
  }

  // Queues a job that runs tasks, such as [{ model: "resnet50" }], on files. Returns it once all of it is stored.
  // requestId: a UUID; the same one again returns the job of the first time.
  async create(paths, tasks, { requestId = randomUUID() } = {}) {
    if (!paths.length) {
      throw new Error("no files; a job has one or more");
    }
    let settle;
    const answer = new Promise((resolve, reject) => {
      settle = (error, job) => (error ? reject(error) : resolve(job));
    });
    answer.catch(() => {}); // it may fail while a file is read
    const call = this.#stub.createJob({ deadline: Date.now() + this.#timeout }, settle);
    let isAnswered = false;
    const ended = answer.then(() => {}, () => {}).then(() => (isAnswered = true));
    // Waits while the scheduler has enough, so that a job may be larger than this machine's memory.
    const write = async (message) => {
      if (!call.write(message)) {
        await Promise.race([once(call, "drain"), ended]);
      }
    };
    try {
      await write({ spec: { job: { tasks }, requestId }, acceptsBatches: true });
      for (const [place, path] of paths.entries()) {
        if (isAnswered) break; // the scheduler has refused the job
        const isLast = place === paths.length - 1;
        const item = { itemId: path, media: [{ data: await readFile(path) }] };
        for (const message of messages(item)) {
          // `last` tells a complete upload from one that broke off.
          await write({ ...message, last: isLast && message.part?.last !== false });
        }
      }
      call.end();
    } catch (error) {
      call.cancel();
      throw error;
    }
    return answer;
  }

  get(name) {
    return this.#call("getJob", name);
  }

  // Stops a job: what has not run yet gets an error as its result.
  cancel(name) {
    return this.#call("cancelJob", name);
  }

  // Yields [result, cursor] as results come, until the job has finished. A cursor goes on after its result, later or in
  // another process. Where the connection breaks, this goes on by itself.
  async *results(name, cursor = "") {
    for (let failures = 0; ; ) {
      const call = this.#stub.readResults({ name, cursor, follow: true });
      try {
        const parts = [];
        for await (const response of call) {
          failures = 0;
          let { result } = response;
          if (response.part) {
            parts.push(response.part.data);
            if (!response.part.last) continue;
            result = Result.deserialize(Buffer.concat(parts.splice(0)));
          }
          cursor = response.cursor;
          yield [result, cursor];
        }
        return;
      } catch (error) {
        if (!CUT_OFF.includes(error.code) || ++failures > 5) throw error;
        await sleep(200 * 2 ** failures);
      } finally {
        call.cancel();
      }
    }
  }

  #call(method, name) {
    return new Promise((resolve, reject) => {
      const deadline = Date.now() + this.#timeout;
      this.#stub[method]({ name }, { deadline }, (error, job) => (error ? reject(error) : resolve(job)));
    });
  }
}

function* messages(item) {
  const data = Item.serialize(item);
  if (data.length <= PART_BYTES) {
    yield { item };
    return;
  }
  for (let start = 0; start < data.length; start += PART_BYTES) {
    const end = start + PART_BYTES;
    yield { part: { itemId: item.itemId, data: data.subarray(start, end), last: end >= data.length } };
  }
}
