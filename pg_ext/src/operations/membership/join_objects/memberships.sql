-- Statements that give the roles with the OIDs $1 their memberships on a new node. A server that was a node before may have
-- memberships that were revoked since: those of managed roles, and those in these or PostgreSQL's own roles, go.
-- search_path is pg_catalog.
WITH memberships AS (
    -- From PostgreSQL 16 on a membership has two more options, and a row for each grantor.
    SELECT roleid::regrole::text AS role, member::regrole::text AS member, bool_or(admin_option) AS is_admin,
           bool_or((to_jsonb(m) -> 'inherit_option')::boolean) AS inherits, bool_or((to_jsonb(m) -> 'set_option')::boolean) AS may_set
    FROM pg_auth_members AS m WHERE m.member = ANY ($1) GROUP BY 1, 2)
SELECT to_json(
    format('DO %L', format($code$
        DECLARE
            known CONSTANT regrole[] := %L;
            statement text;
        BEGIN
            FOR statement IN
                SELECT concat('REVOKE ', m.roleid::regrole, ' FROM ', m.member::regrole, ' GRANTED BY ' || quote_ident(g.rolname), ' CASCADE')
                FROM pg_auth_members AS m LEFT JOIN pg_roles AS g ON g.oid = m.grantor
                WHERE m.member = ANY (known)
                  AND (m.roleid = ANY (known) OR m.roleid < 16384
                       OR m.member IN (SELECT member FROM pg_auth_members WHERE roleid = 'global'::regrole))
            LOOP
                EXECUTE statement;
            END LOOP;
        END$code$, $1::regrole[]))
    || ARRAY(SELECT format('GRANT %s TO %s%s', role, member, ' WITH ' || nullif(concat_ws(', ',
                           CASE WHEN is_admin THEN 'ADMIN OPTION' END, 'INHERIT ' || inherits, 'SET ' || may_set), ''))
             FROM memberships ORDER BY 1))::text
