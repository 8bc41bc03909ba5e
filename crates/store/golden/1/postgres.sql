-- A store of format 1. Never change this file: every later version has to open it.
CREATE TABLE mandoline_store (format integer NOT NULL, id text NOT NULL);
CREATE TABLE mandoline_jobs (job text PRIMARY KEY, incarnation bytea NOT NULL);
CREATE TABLE mandoline_state (
    job text NOT NULL,
    key bytea NOT NULL,
    stamp bytea NOT NULL,
    version bytea NOT NULL DEFAULT decode(repeat('00', 24), 'hex'),
    state bytea NOT NULL DEFAULT '',
    used_at timestamptz NOT NULL DEFAULT now(),
    is_empty boolean GENERATED ALWAYS AS (octet_length(state) = 0) STORED,
    PRIMARY KEY (job, key)
);
CREATE INDEX ON mandoline_state (job) WHERE is_empty;
INSERT INTO mandoline_store VALUES (1, '5f0c1d7e9a3b4c2d8e6f0a1b2c3d4e5f');
INSERT INTO mandoline_jobs VALUES ('kv', '\x0000000000000001');
INSERT INTO mandoline_state (job, key, stamp, version, state) VALUES (
    'kv',
    '\x616e6e',
    '\x000000000000000100000000000000020000000000000003',
    '\x000000000000000100000000000000010000000000000007',
    '\x63617274'
);
