-- A store of format 1. Never change this file: every later version has to open it.
CREATE TABLE mandoline_store (format INTEGER NOT NULL, id TEXT NOT NULL);
CREATE TABLE mandoline_jobs (job TEXT PRIMARY KEY, incarnation BLOB NOT NULL);
CREATE TABLE mandoline_state (
    job TEXT NOT NULL,
    key BLOB NOT NULL,
    stamp BLOB NOT NULL,
    version BLOB NOT NULL DEFAULT (zeroblob(24)),
    state BLOB NOT NULL DEFAULT x'',
    used_at INTEGER NOT NULL DEFAULT (unixepoch()),
    PRIMARY KEY (job, key)
);
INSERT INTO mandoline_store VALUES (1, '5f0c1d7e9a3b4c2d8e6f0a1b2c3d4e5f');
INSERT INTO mandoline_jobs VALUES ('kv', x'0000000000000001');
INSERT INTO mandoline_state (job, key, stamp, version, state) VALUES (
    'kv',
    x'616e6e',
    x'000000000000000100000000000000020000000000000003',
    x'000000000000000100000000000000010000000000000007',
    x'63617274'
);
