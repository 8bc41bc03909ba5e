// The cases of `once` that depend on JavaScript. bindings/keys/suite has all others.

import assert from "node:assert/strict";
import { test } from "node:test";
import { Keys, type Lifecycle, RequestError } from "../src/index.js";

type Counter = { count: number };

const increment = (counter: Counter) => ++counter.count;

function counters(lifecycle: Partial<Lifecycle<Counter>> = {}) {
  return new Keys<Counter>({
    format: 1,
    rememberRequests: 300_000,
    load: async () => ({ count: 0 }),
    pack: (counter) => JSON.stringify(counter),
    unpack: (bytes) => JSON.parse(bytes.toString()),
    ...lifecycle,
  });
}

function post(id: string) {
  return { method: "POST", url: "/a", headers: { "mandoline-gate-key": "a", "idempotency-key": id } };
}

test("rememberRequests is needed, and has to be a valid time", async () => {
  for (const rememberRequests of [0, 299_999, 300_000.5, Number.NaN, Number.POSITIVE_INFINITY, "300000"]) {
    assert.throws(() => counters({ rememberRequests: rememberRequests as number }), /rememberRequests must be/);
  }
  await assert.rejects(counters({ rememberRequests: undefined }).once(post("1"), "", increment), /needs rememberReq/);
});

test("two attempts that wait for the same load make one change", async () => {
  const keys = counters();
  const results = await Promise.all(["1", "1", "2"].map((id) => keys.once(post(id), "", increment)));
  assert.deepEqual(results, [1, 1, 2]);
});

test("a request that has waited for a load does not change an object that was removed meanwhile", async () => {
  const keys = counters();
  const remover = post("1");
  await Promise.all([keys.once(remover, "", () => keys.remove(remover)), keys.once(post("2"), "", increment)]);
  assert.deepEqual(await keys.get(post("3")), { count: 1 });
});

test("the first answer is the same JSON value as the repeat's, whatever happens to the object", async () => {
  const keys = counters();
  const answer = () => keys.once(post("1"), "", (counter) => ({ counter, at: new Date(0), nothing: undefined }));
  const first = await answer();
  increment(await keys.get(post("2")));
  const expected = { counter: { count: 0 }, at: "1970-01-01T00:00:00.000Z" };
  assert.deepEqual([first, await answer()], [expected, expected]);
});

test("a change that is async or returns no JSON fails, and does not run again", async () => {
  const changes = [async (counter: Counter) => increment(counter), (counter: Counter) => BigInt(increment(counter))];
  for (const change of changes) {
    const keys = counters();
    await assert.rejects(keys.once<unknown>(post("1"), "", change), TypeError);
    assert.deepEqual(
      [await keys.once<unknown>(post("1"), "", change), await keys.get(post("1"))],
      [null, { count: 1 }],
    );
  }
});

test("a body is its bytes, and a parsed one is refused", async () => {
  const keys = counters();
  await assert.rejects(keys.once(post("1"), {} as string, increment), /pass JSON.stringify/);
  for (const body of ["é", Buffer.from("é")]) assert.equal(await keys.once(post("1"), body, increment), 1);
});

test("the path is the one before a router of Express has shortened it", async () => {
  const keys = counters();
  await keys.once({ ...post("1"), originalUrl: "/deposits/a" }, "", increment);
  await assert.rejects(
    keys.once({ ...post("1"), originalUrl: "/refunds/a" }, "", increment),
    (error) => error instanceof RequestError && error.status === 422,
  );
});

test("a load that returns no object is an error", async () => {
  const keys = counters({ load: () => undefined as unknown as Counter });
  await assert.rejects(keys.once(post("1"), "", increment), /must return an object/);
});
