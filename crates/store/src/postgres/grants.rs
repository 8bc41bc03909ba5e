//! Keeps the store's tables from the database's other roles.
//!
//! A database can grant each new table to other roles by default. Supabase does so for the role of
//! anonymous web clients, which could then read all state.

/// Returns no row if the store has no tables. Otherwise the row says whether the user may read
/// them, and whether they are in the schema in which the user would create its own.
pub(super) const ACCESS: &str = "
    SELECT has_table_privilege(c.oid, 'SELECT'), coalesce(nspname = current_schema(), true)
    FROM pg_class AS c JOIN pg_namespace AS n ON n.oid = relnamespace
    WHERE c.oid = to_regclass('mandoline_store')";

pub(super) const OTHERS_TABLES: &str = "the store's tables in this database belong to another user. If that is another service, give this one a database of its own, or a schema by `CREATE SCHEMA AUTHORIZATION USER_NAME`. If it is the same service, see docs/store.md#permissions";

/// Returns a statement for each role, other than the owner and the user, that may use the tables.
pub(super) const REVOCATIONS: &str = "
    SELECT format(
        'REVOKE ALL ON %s FROM %s;',
        string_agg(DISTINCT c.oid::regclass::text, ', '),
        CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END
    )
    FROM pg_class AS c JOIN pg_class AS store USING (relnamespace), aclexplode(c.relacl)
    WHERE store.oid = to_regclass('mandoline_store') AND c.relname IN (
        'mandoline_store', 'mandoline_jobs', 'mandoline_state', 'mandoline_deletions'
    ) AND grantee <> c.relowner AND pg_get_userbyid(grantee) <> current_user
    GROUP BY grantee ORDER BY 1";

/// Returns a block of PL/pgSQL that takes all permissions on new tables from other roles.
pub(super) fn drop_default_grants(tables: &[&str]) -> String {
    let tables = tables.join(",");
    execute_each(&format!(
        "SELECT DISTINCT format('REVOKE ALL ON %s FROM %s', oid::regclass, {GRANTEE})
        FROM pg_class, aclexplode(relacl)
        WHERE oid = ANY ('{{{tables}}}'::regclass[]) AND grantee <> relowner"
    ))
}

/// Returns a block that gives a new table the permissions of `mandoline_state`. Without them, the
/// tasks of a service's other users would fail to read it.
pub(super) fn copy_grants_to(table: &str) -> String {
    execute_each(&format!(
        "SELECT format('GRANT %s ON {table} TO %s', privilege_type, {GRANTEE})
        FROM pg_class, aclexplode(coalesce(relacl, acldefault('r', relowner)))
        WHERE oid = 'mandoline_state'::regclass"
    ))
}

/// Returns a block that runs each statement that a query returns.
fn execute_each(query: &str) -> String {
    format!(
        "DECLARE command text; BEGIN FOR command IN {query} LOOP EXECUTE command; END LOOP; END;"
    )
}

const GRANTEE: &str = "CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END";
