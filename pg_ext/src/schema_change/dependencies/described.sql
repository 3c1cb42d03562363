-- The objects $1 (catalogues) and $2 (OIDs), each as JSON: where to find it on a server, how to make it there, its owner, and the
-- statements that give it its rights.
-- What belongs to an extension or to a type comes with it. search_path is pg_catalog.
WITH wanted AS (
    SELECT w.class, w.id, i.type, i.identity
    FROM unnest($1, $2) AS w(class, id) CROSS JOIN LATERAL pg_identify_object(w.class, w.id, 0) AS i
    WHERE NOT EXISTS (SELECT FROM pg_depend AS d WHERE d.classid = w.class AND d.objid = w.id
                        AND (d.deptype = 'e' OR d.deptype = 'i' AND d.classid IN ('pg_proc'::regclass, 'pg_cast'::regclass)))),
-- Of families and classes of operators.
member(class, id, member) AS (
    SELECT w.class, w.id, format('OPERATOR %s %s%s', o.amopstrategy, i.identity,
                                 (SELECT format(' FOR ORDER BY %I.%I', n.nspname, s.opfname)
                                  FROM pg_opfamily AS s JOIN pg_namespace AS n ON n.oid = s.opfnamespace WHERE s.oid = o.amopsortfamily))
    FROM wanted AS w
         JOIN pg_depend AS d ON d.refclassid = w.class AND d.refobjid = w.id AND d.classid = 'pg_amop'::regclass
         JOIN pg_amop AS o ON o.oid = d.objid
         CROSS JOIN LATERAL pg_identify_object('pg_operator'::regclass, o.amopopr, 0) AS i
    UNION ALL
    SELECT w.class, w.id, format('FUNCTION %s (%s, %s) %s', o.amprocnum, o.amproclefttype::regtype, o.amprocrighttype::regtype, o.amproc::regprocedure)
    FROM wanted AS w
         JOIN pg_depend AS d ON d.refclassid = w.class AND d.refobjid = w.id AND d.classid = 'pg_amproc'::regclass
         JOIN pg_amproc AS o ON o.oid = d.objid),
described(class, id, kind, identity, found, owner, acl, statements) AS (
    SELECT w.class, w.id, 'SCHEMA', w.identity, format('to_regnamespace(%L)::oid', w.identity), n.nspowner, n.nspacl,
           ARRAY[format('CREATE SCHEMA %s AUTHORIZATION %I', w.identity, pg_get_userbyid(n.nspowner))]
    FROM wanted AS w JOIN pg_namespace AS n ON w.class = 'pg_namespace'::regclass AND n.oid = w.id
    UNION ALL
    SELECT w.class, w.id, 'EXTENSION', w.identity, format('(SELECT oid FROM pg_extension WHERE extname = %L)', e.extname),
           e.extowner, NULL,
           ARRAY[format('CREATE EXTENSION %I WITH%s VERSION %L', e.extname,
                        -- A schema that the extension makes by itself is not there yet.
                        CASE WHEN EXISTS (SELECT FROM pg_depend AS d WHERE d.classid = 'pg_namespace'::regclass AND d.objid = e.extnamespace
                                                                       AND d.deptype = 'e')
                             THEN '' ELSE format(' SCHEMA %I', n.nspname) END, e.extversion)]
    FROM wanted AS w
         JOIN pg_extension AS e ON w.class = 'pg_extension'::regclass AND e.oid = w.id
         JOIN pg_namespace AS n ON n.oid = e.extnamespace
    WHERE e.extname <> 'shardman'
    UNION ALL
    SELECT w.class, w.id, 'TYPE', w.identity, format('to_regtype(%L)::oid', w.identity), t.typowner, t.typacl,
           ARRAY[s.sql]
    FROM wanted AS w
         JOIN pg_type AS t ON w.class = 'pg_type'::regclass AND t.oid = w.id
         CROSS JOIN LATERAL (SELECT CASE t.typtype
             WHEN 'e' THEN
                 format('CREATE TYPE %s AS ENUM (%s)', w.identity,
                        (SELECT string_agg(quote_literal(e.enumlabel), ', ' ORDER BY e.enumsortorder) FROM pg_enum AS e WHERE e.enumtypid = t.oid))
             WHEN 'd' THEN
                 format('CREATE DOMAIN %s AS %s', w.identity, format_type(t.typbasetype, t.typtypmod))
                 || (SELECT CASE WHEN t.typcollation <> b.typcollation THEN ' COLLATE ' || t.typcollation::regcollation ELSE '' END
                     FROM pg_type AS b WHERE b.oid = t.typbasetype)
                 || coalesce(' DEFAULT ' || pg_get_expr(t.typdefaultbin, 0), '')
                 || CASE WHEN t.typnotnull THEN ' NOT NULL' ELSE '' END
                 -- Only ALTER DOMAIN takes NOT VALID.
                 || coalesce((SELECT string_agg(format('%s CONSTRAINT %I %s', CASE WHEN NOT k.convalidated THEN format('; ALTER DOMAIN %s ADD', w.identity) END,
                                                       k.conname, pg_get_constraintdef(k.oid)), '' ORDER BY k.convalidated DESC, k.conname)
                              FROM pg_constraint AS k WHERE k.contypid = t.oid AND k.contype = 'c'), '')
                 -- A new domain copies the default of its base type.
                 || coalesce((SELECT format('; ALTER DOMAIN %s DROP DEFAULT', w.identity) FROM pg_type AS b
                              WHERE b.oid = t.typbasetype AND b.typdefault IS NOT NULL AND t.typdefault IS NULL), '')
             WHEN 'c' THEN
                 (SELECT format('CREATE TYPE %s AS (%s)', w.identity,
                                (SELECT string_agg(format('%I %s%s', a.attname, format_type(a.atttypid, a.atttypmod),
                                                          CASE WHEN a.attcollation <> b.typcollation THEN ' COLLATE ' || a.attcollation::regcollation ELSE '' END),
                                                   ', ' ORDER BY a.attnum)
                                 FROM pg_attribute AS a JOIN pg_type AS b ON b.oid = a.atttypid
                                 WHERE a.attrelid = c.oid AND a.attnum > 0 AND NOT a.attisdropped))
                  FROM pg_class AS c WHERE c.oid = t.typrelid AND c.relkind = 'c')
             WHEN 'r' THEN
                 (SELECT format('CREATE TYPE %s AS RANGE (SUBTYPE = %s, SUBTYPE_OPCLASS = %s, MULTIRANGE_TYPE_NAME = %s%s%s%s)',
                                w.identity, format_type(r.rngsubtype, NULL), format('%I.%I', n.nspname, o.opcname),
                                r.rngmultitypid::regtype,
                                CASE WHEN r.rngcollation <> 0 THEN ', COLLATION = ' || r.rngcollation::regcollation ELSE '' END,
                                CASE WHEN r.rngcanonical <> 0 THEN ', CANONICAL = ' || r.rngcanonical::regproc ELSE '' END,
                                CASE WHEN r.rngsubdiff <> 0 THEN ', SUBTYPE_DIFF = ' || r.rngsubdiff::regproc ELSE '' END)
                  FROM pg_range AS r JOIN pg_opclass AS o ON o.oid = r.rngsubopc JOIN pg_namespace AS n ON n.oid = o.opcnamespace
                  WHERE r.rngtypid = t.oid)
             END) AS s(sql)
    WHERE s.sql IS NOT NULL
    UNION ALL
    SELECT w.class, w.id, CASE p.prokind WHEN 'p' THEN 'PROCEDURE' ELSE 'FUNCTION' END, w.identity,
           format('to_regprocedure(%L)::oid', w.identity), p.proowner, p.proacl, ARRAY[pg_get_functiondef(p.oid)]
    FROM wanted AS w JOIN pg_proc AS p ON w.class = 'pg_proc'::regclass AND p.oid = w.id
    WHERE p.prokind <> 'a'
    UNION ALL
    SELECT w.class, w.id, 'FUNCTION', w.identity, format('to_regprocedure(%L)::oid', w.identity), p.proowner, p.proacl,
           ARRAY[format('CREATE AGGREGATE %I.%I(%s) (%s)', n.nspname, p.proname, coalesce(nullif(pg_get_function_arguments(p.oid), ''), '*'), concat_ws(', ',
               'SFUNC = ' || a.aggtransfn, 'STYPE = ' || format_type(a.aggtranstype, NULL), 'SSPACE = ' || a.aggtransspace,
               'FINALFUNC = ' || nullif(a.aggfinalfn::text, '-'), CASE WHEN a.aggfinalextra THEN 'FINALFUNC_EXTRA' END,
               'FINALFUNC_MODIFY = ' || CASE a.aggfinalmodify WHEN 'r' THEN 'READ_ONLY' WHEN 's' THEN 'SHAREABLE' ELSE 'READ_WRITE' END,
               'COMBINEFUNC = ' || nullif(a.aggcombinefn::text, '-'), 'SERIALFUNC = ' || nullif(a.aggserialfn::text, '-'),
               'DESERIALFUNC = ' || nullif(a.aggdeserialfn::text, '-'), 'INITCOND = ' || quote_literal(a.agginitval),
               CASE WHEN a.aggmtranstype <> 0 THEN concat_ws(', ',
                   'MSFUNC = ' || a.aggmtransfn, 'MINVFUNC = ' || a.aggminvtransfn, 'MSTYPE = ' || format_type(a.aggmtranstype, NULL),
                   'MSSPACE = ' || a.aggmtransspace, 'MFINALFUNC = ' || nullif(a.aggmfinalfn::text, '-'), CASE WHEN a.aggmfinalextra THEN 'MFINALFUNC_EXTRA' END,
                   'MFINALFUNC_MODIFY = ' || CASE a.aggmfinalmodify WHEN 'r' THEN 'READ_ONLY' WHEN 's' THEN 'SHAREABLE' ELSE 'READ_WRITE' END,
                   'MINITCOND = ' || quote_literal(a.aggminitval)) END,
               (SELECT format('SORTOP = OPERATOR(%I.%s)', sn.nspname, s.oprname)
                FROM pg_operator AS s JOIN pg_namespace AS sn ON sn.oid = s.oprnamespace WHERE s.oid = a.aggsortop),
               'PARALLEL = ' || CASE p.proparallel WHEN 's' THEN 'SAFE' WHEN 'r' THEN 'RESTRICTED' ELSE 'UNSAFE' END,
               CASE WHEN a.aggkind = 'h' THEN 'HYPOTHETICAL' END))]
    FROM wanted AS w
         JOIN pg_proc AS p ON w.class = 'pg_proc'::regclass AND p.oid = w.id
         JOIN pg_aggregate AS a ON a.aggfnoid = p.oid
         JOIN pg_namespace AS n ON n.oid = p.pronamespace
    UNION ALL
    -- One that was only named, as the commutator of another, has no function yet.
    SELECT w.class, w.id, 'OPERATOR', w.identity, format('(SELECT oid FROM pg_operator WHERE oid = to_regoperator(%L) AND oprcode <> 0)', w.identity),
           o.oprowner, NULL,
           ARRAY[format('CREATE OPERATOR %I.%s (%s)', n.nspname, o.oprname, concat_ws(', ',
               'FUNCTION = ' || o.oprcode, 'LEFTARG = ' || nullif(o.oprleft, 0)::regtype, 'RIGHTARG = ' || nullif(o.oprright, 0)::regtype,
               (SELECT string_agg(format('%s = OPERATOR(%I.%s)', r.role, rn.nspname, ro.oprname), ', ' ORDER BY r.role)
                FROM (VALUES ('COMMUTATOR', o.oprcom), ('NEGATOR', o.oprnegate)) AS r(role, id)
                     JOIN pg_operator AS ro ON ro.oid = r.id JOIN pg_namespace AS rn ON rn.oid = ro.oprnamespace),
               'RESTRICT = ' || nullif(o.oprrest::text, '-'), 'JOIN = ' || nullif(o.oprjoin::text, '-'),
               CASE WHEN o.oprcanhash THEN 'HASHES' END, CASE WHEN o.oprcanmerge THEN 'MERGES' END))]
    FROM wanted AS w
         JOIN pg_operator AS o ON w.class = 'pg_operator'::regclass AND o.oid = w.id
         JOIN pg_namespace AS n ON n.oid = o.oprnamespace
    UNION ALL
    -- Operators and functions that belong to no class of a family are added to it one by one.
    SELECT w.class, w.id, 'OPERATOR FAMILY', w.identity,
           format('(SELECT oid FROM pg_opfamily WHERE opfname = %L AND opfnamespace = to_regnamespace(%L) AND opfmethod = (SELECT oid FROM pg_am WHERE amname = %L))',
                  f.opfname, quote_ident(n.nspname), a.amname),
           f.opfowner, NULL,
           format('CREATE OPERATOR FAMILY %s', w.identity)
           || ARRAY(SELECT format('ALTER OPERATOR FAMILY %s ADD %s', w.identity, m.member) FROM member AS m WHERE m.class = w.class AND m.id = w.id ORDER BY 1)
           || format('ALTER OPERATOR FAMILY %s OWNER TO %I', w.identity, pg_get_userbyid(f.opfowner))
    FROM wanted AS w
         JOIN pg_opfamily AS f ON w.class = 'pg_opfamily'::regclass AND f.oid = w.id
         JOIN pg_namespace AS n ON n.oid = f.opfnamespace
         JOIN pg_am AS a ON a.oid = f.opfmethod
    UNION ALL
    SELECT w.class, w.id, 'OPERATOR CLASS', w.identity,
           format('(SELECT oid FROM pg_opclass WHERE opcname = %L AND opcnamespace = to_regnamespace(%L) AND opcmethod = (SELECT oid FROM pg_am WHERE amname = %L))',
                  c.opcname, quote_ident(n.nspname), a.amname),
           c.opcowner, NULL,
           ARRAY[format('CREATE OPERATOR CLASS %I.%I%s FOR TYPE %s USING %I FAMILY %I.%I AS %s', n.nspname, c.opcname, CASE WHEN c.opcdefault THEN ' DEFAULT' END,
                        c.opcintype::regtype, a.amname, fn.nspname, f.opfname,
                        concat_ws(', ', 'STORAGE ' || CASE WHEN c.opckeytype = 0 THEN c.opcintype ELSE c.opckeytype END::regtype,
                                  (SELECT string_agg(m.member, ', ' ORDER BY m.member) FROM member AS m WHERE m.class = w.class AND m.id = w.id))),
                 format('ALTER OPERATOR CLASS %s OWNER TO %I', w.identity, pg_get_userbyid(c.opcowner))]
    FROM wanted AS w
         JOIN pg_opclass AS c ON w.class = 'pg_opclass'::regclass AND c.oid = w.id
         JOIN pg_namespace AS n ON n.oid = c.opcnamespace
         JOIN pg_am AS a ON a.oid = c.opcmethod
         JOIN pg_opfamily AS f ON f.oid = c.opcfamily
         JOIN pg_namespace AS fn ON fn.oid = f.opfnamespace
    UNION ALL
    SELECT w.class, w.id, 'CAST', w.identity,
           format('(SELECT oid FROM pg_cast WHERE castsource = to_regtype(%L) AND casttarget = to_regtype(%L))', c.castsource::regtype, c.casttarget::regtype),
           NULL, NULL,
           ARRAY[format('CREATE CAST %s %s%s', w.identity,
                        CASE c.castmethod WHEN 'f' THEN 'WITH FUNCTION ' || c.castfunc::regprocedure WHEN 'i' THEN 'WITH INOUT' ELSE 'WITHOUT FUNCTION' END,
                        CASE c.castcontext WHEN 'a' THEN ' AS ASSIGNMENT' WHEN 'i' THEN ' AS IMPLICIT' ELSE '' END)]
    FROM wanted AS w JOIN pg_cast AS c ON w.class = 'pg_cast'::regclass AND c.oid = w.id
    UNION ALL
    SELECT w.class, w.id, 'EVENT TRIGGER', w.identity, format('(SELECT oid FROM pg_event_trigger WHERE evtname = %L)', e.evtname), e.evtowner, NULL,
           ARRAY[format('CREATE EVENT TRIGGER %s ON %s%s EXECUTE FUNCTION %s()', w.identity, e.evtevent,
                        (SELECT ' WHEN TAG IN (' || string_agg(quote_literal(t), ', ') || ')' FROM unnest(e.evttags) AS t), e.evtfoid::regproc),
                 format('ALTER EVENT TRIGGER %s %s', w.identity,
                        CASE e.evtenabled WHEN 'D' THEN 'DISABLE' WHEN 'R' THEN 'ENABLE REPLICA' WHEN 'A' THEN 'ENABLE ALWAYS' ELSE 'ENABLE' END)]
    FROM wanted AS w JOIN pg_event_trigger AS e ON w.class = 'pg_event_trigger'::regclass AND e.oid = w.id
    UNION ALL
    SELECT w.class, w.id, 'FOREIGN DATA WRAPPER', w.identity, format('(SELECT oid FROM pg_foreign_data_wrapper WHERE fdwname = %L)', f.fdwname),
           f.fdwowner, f.fdwacl,
           ARRAY[format('CREATE FOREIGN DATA WRAPPER %s%s%s%s', w.identity, ' HANDLER ' || nullif(f.fdwhandler, 0)::regproc, ' VALIDATOR ' || nullif(f.fdwvalidator, 0)::regproc,
                        (SELECT ' OPTIONS (' || string_agg(format('%I %L', option_name, option_value), ', ') || ')' FROM pg_options_to_table(f.fdwoptions)))]
    FROM wanted AS w JOIN pg_foreign_data_wrapper AS f ON w.class = 'pg_foreign_data_wrapper'::regclass AND f.oid = w.id
    UNION ALL
    SELECT w.class, w.id, 'SERVER', w.identity, format('(SELECT oid FROM pg_foreign_server WHERE srvname = %L)', s.srvname), s.srvowner, s.srvacl,
           ARRAY[format('CREATE SERVER %s%s%s FOREIGN DATA WRAPPER %I%s', w.identity, ' TYPE ' || quote_literal(s.srvtype), ' VERSION ' || quote_literal(s.srvversion),
                        f.fdwname, (SELECT ' OPTIONS (' || string_agg(format('%I %L', option_name, option_value), ', ') || ')' FROM pg_options_to_table(s.srvoptions))),
                 format('ALTER SERVER %s OWNER TO %I', w.identity, pg_get_userbyid(s.srvowner))]
    FROM wanted AS w
         JOIN pg_foreign_server AS s ON w.class = 'pg_foreign_server'::regclass AND s.oid = w.id
         JOIN pg_foreign_data_wrapper AS f ON f.oid = s.srvfdw
    UNION ALL
    SELECT w.class, w.id, 'USER MAPPING', w.identity, format('(SELECT umid FROM pg_user_mappings WHERE srvname = %L AND usename = %L)', s.srvname, u.usename),
           NULL, NULL,
           ARRAY[format('CREATE USER MAPPING FOR %s SERVER %I%s', CASE m.umuser WHEN 0 THEN 'PUBLIC' ELSE quote_ident(u.usename) END, s.srvname, (SELECT ' OPTIONS (' || string_agg(format('%I %L', option_name, option_value), ', ') || ')' FROM pg_options_to_table(m.umoptions)))]
    FROM wanted AS w
         JOIN pg_user_mapping AS m ON w.class = 'pg_user_mapping'::regclass AND m.oid = w.id
         JOIN pg_user_mappings AS u ON u.umid = m.oid
         JOIN pg_foreign_server AS s ON s.oid = m.umserver
    UNION ALL
    SELECT w.class, w.id, 'COLLATION', w.identity, format('to_regcollation(%L)::oid', w.identity), c.collowner, NULL,
           ARRAY[format('CREATE COLLATION %s (PROVIDER = %s, %s, DETERMINISTIC = %s%s)', w.identity,
                        CASE c.collprovider WHEN 'i' THEN 'icu' WHEN 'b' THEN 'builtin' ELSE 'libc' END,
                        CASE c.collprovider WHEN 'c' THEN format('LC_COLLATE = %L, LC_CTYPE = %L', c.collcollate, c.collctype)
                             -- The column's name differs between versions.
                             ELSE format('LOCALE = %L', coalesce(to_jsonb(c)->>'colliculocale', to_jsonb(c)->>'colllocale')) END,
                        c.collisdeterministic::text, ', RULES = ' || quote_literal(to_jsonb(c)->>'collicurules'))]
    FROM wanted AS w JOIN pg_collation AS c ON w.class = 'pg_collation'::regclass AND c.oid = w.id
    UNION ALL
    SELECT w.class, w.id, 'TEXT SEARCH DICTIONARY', w.identity,
           format('(SELECT oid FROM pg_ts_dict WHERE dictname = %L AND dictnamespace = to_regnamespace(%L))', d.dictname, quote_ident(n.nspname)),
           d.dictowner, NULL,
           ARRAY[format('CREATE TEXT SEARCH DICTIONARY %s (TEMPLATE = %I.%I%s)', w.identity, tn.nspname, t.tmplname, ', ' || d.dictinitoption)]
    FROM wanted AS w
         JOIN pg_ts_dict AS d ON w.class = 'pg_ts_dict'::regclass AND d.oid = w.id
         JOIN pg_namespace AS n ON n.oid = d.dictnamespace
         JOIN pg_ts_template AS t ON t.oid = d.dicttemplate
         JOIN pg_namespace AS tn ON tn.oid = t.tmplnamespace
    UNION ALL
    SELECT w.class, w.id, 'TEXT SEARCH CONFIGURATION', w.identity,
           format('(SELECT oid FROM pg_ts_config WHERE cfgname = %L AND cfgnamespace = to_regnamespace(%L))', c.cfgname, quote_ident(n.nspname)),
           c.cfgowner, NULL,
           format('CREATE TEXT SEARCH CONFIGURATION %s (PARSER = %I.%I)', w.identity, pn.nspname, p.prsname)
           || ARRAY(SELECT format('ALTER TEXT SEARCH CONFIGURATION %s ADD MAPPING FOR %I WITH %s', w.identity, k.alias,
                                  string_agg(m.mapdict::regdictionary::text, ', ' ORDER BY m.mapseqno))
                    FROM pg_ts_config_map AS m JOIN ts_token_type(c.cfgparser) AS k ON k.tokid = m.maptokentype
                    WHERE m.mapcfg = c.oid GROUP BY k.alias ORDER BY k.alias)
    FROM wanted AS w
         JOIN pg_ts_config AS c ON w.class = 'pg_ts_config'::regclass AND c.oid = w.id
         JOIN pg_namespace AS n ON n.oid = c.cfgnamespace
         JOIN pg_ts_parser AS p ON p.oid = c.cfgparser
         JOIN pg_namespace AS pn ON pn.oid = p.prsnamespace
    UNION ALL
    -- A materialized one without rows, which come from a query.
    SELECT w.class, w.id, k.kind, w.identity, format('to_regclass(%L)::oid', w.identity), v.relowner, v.relacl,
           format('CREATE %s %s%s AS %s%s', k.kind, w.identity, ' WITH (' || array_to_string(v.reloptions, ', ') || ')',
                  rtrim(pg_get_viewdef(v.oid), ';'), CASE v.relkind WHEN 'm' THEN ' WITH NO DATA' END)
           || ARRAY(SELECT pg_get_indexdef(i.indexrelid) FROM pg_index AS i WHERE i.indrelid = v.oid ORDER BY 1)
    FROM wanted AS w
         JOIN pg_class AS v ON w.class = 'pg_class'::regclass AND v.oid = w.id AND v.relkind IN ('v', 'm')
         CROSS JOIN LATERAL (SELECT CASE v.relkind WHEN 'm' THEN 'MATERIALIZED VIEW' ELSE 'VIEW' END) AS k(kind)
    UNION ALL
    SELECT w.class, w.id, 'DEFAULT PRIVILEGES', w.identity,
           -- A node that lacks the role has nothing to make.
           format('CASE WHEN to_regrole(%1$L) IS NULL THEN 1::oid
                        ELSE (SELECT oid FROM pg_default_acl WHERE defaclrole = to_regrole(%1$L) AND defaclobjtype = %2$L AND defaclnamespace = %3$s) END',
                  quote_ident(pg_get_userbyid(a.defaclrole)), a.defaclobjtype,
                  CASE a.defaclnamespace WHEN 0 THEN '0' ELSE format('to_regnamespace(%L)', s.name) END),
           a.defaclrole, NULL,
           CASE a.defaclnamespace WHEN 0 THEN ARRAY[format('%s REVOKE ALL ON %s FROM PUBLIC, %I', s.alter, s.kind, pg_get_userbyid(a.defaclrole))] ELSE '{}' END
           || ARRAY(SELECT format('DO %L', format('BEGIN IF %s THEN %s GRANT %s ON %s TO %s%s; END IF; END',
                                  CASE g.grantee WHEN 0 THEN 'true' ELSE format('pg_catalog.to_regrole(%L) IS NOT NULL', g.grantee::regrole) END,
                                  s.alter, g.privilege_type, s.kind, CASE g.grantee WHEN 0 THEN 'PUBLIC' ELSE g.grantee::regrole::text END,
                                  CASE WHEN g.is_grantable THEN ' WITH GRANT OPTION' END))
                    FROM aclexplode(a.defaclacl) AS g ORDER BY 1)
    FROM wanted AS w
         JOIN pg_default_acl AS a ON w.class = 'pg_default_acl'::regclass AND a.oid = w.id
         LEFT JOIN pg_namespace AS n ON n.oid = a.defaclnamespace
         CROSS JOIN LATERAL (
             SELECT quote_ident(n.nspname), 'ALTER DEFAULT PRIVILEGES' || coalesce(' IN SCHEMA ' || quote_ident(n.nspname), ''),
                    CASE a.defaclobjtype WHEN 'r' THEN 'TABLES' WHEN 'S' THEN 'SEQUENCES' WHEN 'f' THEN 'FUNCTIONS' WHEN 'T' THEN 'TYPES' ELSE 'SCHEMAS' END)
             AS s(name, alter, kind)
    UNION ALL
    SELECT w.class, w.id, 'SEQUENCE', w.identity, format('to_regclass(%L)::oid', w.identity), c.relowner, c.relacl,
           ARRAY[format('CREATE SEQUENCE %s AS %s START %s INCREMENT %s MINVALUE %s MAXVALUE %s CACHE %s%s', w.identity,
                        format_type(s.seqtypid, NULL), s.seqstart, s.seqincrement, s.seqmin, s.seqmax, s.seqcache,
                        CASE WHEN s.seqcycle THEN ' CYCLE' ELSE '' END)]
    FROM wanted AS w
         JOIN pg_class AS c ON w.class = 'pg_class'::regclass AND c.oid = w.id
         JOIN pg_sequence AS s ON s.seqrelid = c.oid
    UNION ALL
    -- Without rows. Foreign keys are objects of their own, since tables may refer to each other.
    SELECT w.class, w.id, 'TABLE', w.identity, format('to_regclass(%L)::oid', w.identity), c.relowner, NULL,
           format('CREATE %sTABLE %s%s%s%s%s', CASE WHEN c.relpersistence = 'u' THEN 'UNLOGGED ' WHEN c.relkind = 'f' THEN 'FOREIGN ' END, w.identity, CASE
                      WHEN c.relispartition THEN format(' PARTITION OF %s %s', p.names, pg_get_expr(c.relpartbound, c.oid))
                      ELSE format(' (%s)', array_to_string(e.columns || e.constraints, ', ')) || coalesce(' INHERITS (' || p.names || ')', '') END,
                  ' PARTITION BY ' || pg_get_partkeydef(c.oid), ' WITH (' || array_to_string(c.reloptions, ', ') || ')',
                  (SELECT format(' SERVER %I', s.srvname) || coalesce((SELECT ' OPTIONS (' || string_agg(format('%I %L', option_name, option_value), ', ') || ')' FROM pg_options_to_table(f.ftoptions)), '')
                   FROM pg_foreign_table AS f JOIN pg_foreign_server AS s ON s.oid = f.ftserver WHERE f.ftrelid = c.oid))
           -- What a partition has beside its parent, and what CREATE TABLE would make valid.
           || ARRAY(SELECT format('ALTER TABLE %s ADD CONSTRAINT %I %s', w.identity, k.conname, pg_get_constraintdef(k.oid))
                    FROM pg_constraint AS k
                    WHERE k.conrelid = c.oid AND k.contype IN ('c', 'p', 'u', 'x') AND k.coninhcount = 0 AND (c.relispartition OR NOT k.convalidated)
                    ORDER BY k.contype, k.conname)
           -- An inherited column begins with the default and the NOT NULL of its parent.
           || ARRAY(SELECT format('ALTER TABLE %s ALTER COLUMN %I %s', w.identity, a.attname, s.change)
                    FROM pg_attribute AS a
                         LEFT JOIN pg_attrdef AS d ON d.adrelid = a.attrelid AND d.adnum = a.attnum
                         CROSS JOIN LATERAL (
                             SELECT 'SET NOT NULL' WHERE a.attnotnull
                             UNION ALL
                             SELECT coalesce('SET DEFAULT ' || pg_get_expr(d.adbin, d.adrelid), 'DROP DEFAULT')
                             WHERE a.attidentity = '' AND a.attgenerated = '') AS s(change)
                    WHERE a.attrelid = c.oid AND a.attinhcount > 0 AND NOT a.attisdropped
                    ORDER BY 1)
           || ARRAY(SELECT format('ALTER SEQUENCE %s OWNED BY %s.%I', d.objid::regclass, w.identity, a.attname)
                    FROM pg_depend AS d JOIN pg_attribute AS a ON a.attrelid = c.oid AND a.attnum = d.refobjsubid
                    WHERE d.refclassid = 'pg_class'::regclass AND d.refobjid = c.oid AND d.classid = 'pg_class'::regclass AND d.deptype = 'a'
                      AND (SELECT s.relkind FROM pg_class AS s WHERE s.oid = d.objid) = 'S'
                    ORDER BY a.attnum)
           || ARRAY(SELECT shardman.describe_index(i.indexrelid)
                    FROM pg_index AS i JOIN pg_class AS ic ON ic.oid = i.indexrelid
                    WHERE i.indrelid = c.oid AND NOT ic.relispartition
                      AND NOT EXISTS (SELECT FROM pg_constraint AS k WHERE k.conindid = i.indexrelid AND k.conrelid = c.oid)
                    ORDER BY ic.relname)
           || ARRAY(SELECT jsonb_array_elements_text(shardman.describe_attachments(c.oid)))
    FROM wanted AS w
         JOIN pg_class AS c ON w.class = 'pg_class'::regclass AND c.oid = w.id AND c.relkind IN ('r', 'p', 'f')
         CROSS JOIN LATERAL (SELECT string_agg(i.inhparent::regclass::text, ', ' ORDER BY i.inhseqno) FROM pg_inherits AS i WHERE i.inhrelid = c.oid) AS p(names)
         CROSS JOIN LATERAL (
             SELECT ARRAY(SELECT format('%I %s%s', a.attname, format_type(a.atttypid, a.atttypmod), (SELECT ' OPTIONS (' || string_agg(format('%I %L', option_name, option_value), ', ') || ')' FROM pg_options_to_table(a.attfdwoptions)))
                                 || CASE WHEN a.attcollation <> t.typcollation THEN ' COLLATE ' || a.attcollation::regcollation ELSE '' END
                                 || CASE WHEN a.attnotnull THEN ' NOT NULL' ELSE '' END
                                 || CASE WHEN a.attidentity <> '' THEN (
                                             SELECT format(' GENERATED %s AS IDENTITY (START %s INCREMENT %s MINVALUE %s MAXVALUE %s CACHE %s%s)',
                                                           CASE a.attidentity WHEN 'a' THEN 'ALWAYS' ELSE 'BY DEFAULT' END, s.seqstart, s.seqincrement,
                                                           s.seqmin, s.seqmax, s.seqcache, CASE WHEN s.seqcycle THEN ' CYCLE' END)
                                             FROM pg_depend AS o JOIN pg_sequence AS s ON s.seqrelid = o.objid
                                             WHERE o.classid = 'pg_class'::regclass AND o.refclassid = 'pg_class'::regclass
                                               AND o.refobjid = c.oid AND o.refobjsubid = a.attnum AND o.deptype = 'i')
                                         WHEN a.attgenerated <> '' THEN format(' GENERATED ALWAYS AS (%s) %s', pg_get_expr(d.adbin, d.adrelid), CASE a.attgenerated WHEN 'v' THEN 'VIRTUAL' ELSE 'STORED' END)
                                         ELSE coalesce(' DEFAULT ' || pg_get_expr(d.adbin, d.adrelid), '') END
                          FROM pg_attribute AS a
                               JOIN pg_type AS t ON t.oid = a.atttypid
                               LEFT JOIN pg_attrdef AS d ON d.adrelid = a.attrelid AND d.adnum = a.attnum
                          WHERE a.attrelid = c.oid AND a.attnum > 0 AND NOT a.attisdropped
                          ORDER BY a.attnum),
                    ARRAY(SELECT format('CONSTRAINT %I %s', k.conname, pg_get_constraintdef(k.oid))
                          FROM pg_constraint AS k
                          WHERE k.conrelid = c.oid AND k.contype IN ('c', 'n', 'p', 'u', 'x') AND k.conislocal AND (k.convalidated OR k.contype = 'n')
                          ORDER BY k.contype, k.conname)) AS e(columns, constraints)
    UNION ALL
    SELECT w.class, w.id, 'CONSTRAINT', format('%I ON %s', k.conname, k.conrelid::regclass),
           format('(SELECT oid FROM pg_constraint WHERE conname = %L AND conrelid = to_regclass(%L))', k.conname, k.conrelid::regclass),
           c.relowner, NULL, ARRAY[format('ALTER TABLE %s ADD CONSTRAINT %I %s', k.conrelid::regclass, k.conname, pg_get_constraintdef(k.oid))]
    FROM wanted AS w
         JOIN pg_constraint AS k ON w.class = 'pg_constraint'::regclass AND k.oid = w.id AND k.contype = 'f' AND k.conparentid = 0
         JOIN pg_class AS c ON c.oid = k.conrelid),
-- What hangs on a view, and the rules and CLUSTER ON of a table.
hanging(id, step, sql) AS (
    SELECT d.id, s.step, s.sql
    FROM described AS d
         CROSS JOIN LATERAL (
             SELECT 1, format('ALTER VIEW %s ALTER COLUMN %I SET DEFAULT %s', d.identity, a.attname, pg_get_expr(f.adbin, f.adrelid))
             FROM pg_attrdef AS f JOIN pg_attribute AS a ON a.attrelid = f.adrelid AND a.attnum = f.adnum
             WHERE f.adrelid = d.id AND d.kind = 'VIEW'
             UNION ALL
             SELECT 1, pg_get_triggerdef(t.oid) FROM pg_trigger AS t WHERE t.tgrelid = d.id AND d.kind = 'VIEW'
             UNION ALL
             SELECT 1, format('COMMENT ON COLUMN %s.%I IS %L', d.identity, a.attname, c)
             FROM pg_attribute AS a, col_description(a.attrelid, a.attnum) AS c
             WHERE a.attrelid = d.id AND a.attnum > 0 AND c IS NOT NULL AND d.kind <> 'TABLE'
             UNION ALL
             SELECT 1, format('ALTER %s %s CLUSTER ON %I', d.kind, d.identity, c.relname)
             FROM pg_index AS i JOIN pg_class AS c ON c.oid = i.indexrelid WHERE i.indrelid = d.id AND i.indisclustered
             UNION ALL
             SELECT 1, pg_get_ruledef(r.oid) FROM pg_rewrite AS r WHERE r.ev_class = d.id AND r.rulename <> '_RETURN'
             UNION ALL
             SELECT 2, format('ALTER TABLE %s %s RULE %I', d.identity,
                              CASE r.ev_enabled WHEN 'D' THEN 'DISABLE' WHEN 'R' THEN 'ENABLE REPLICA' ELSE 'ENABLE ALWAYS' END, r.rulename)
             FROM pg_rewrite AS r WHERE r.ev_class = d.id AND r.ev_enabled <> 'O') AS s(step, sql)
    WHERE d.kind IN ('VIEW', 'MATERIALIZED VIEW', 'TABLE')),
-- Takes back what the server's default privileges have given or taken, or what was granted there before.
reset(class, id, sql) AS (
    SELECT d.class, d.id, format('DO %L', format(
               'DECLARE r oid; BEGIN
                    IF EXISTS (SELECT FROM (%1$s) AS o(acl) WHERE acl IS NOT NULL) THEN
                        FOR r IN SELECT DISTINCT a.grantee FROM (%1$s) AS o(acl), pg_catalog.aclexplode(o.acl) AS a LOOP
                            EXECUTE %2$L || CASE r WHEN 0 THEN ''PUBLIC'' ELSE r::pg_catalog.regrole::text END || '' CASCADE'';
                        END LOOP;
                        GRANT ALL ON %3$s TO %4$I%5$s;
                    END IF; END',
               format(k.lists, d.found), format('REVOKE ALL ON %s FROM ', o.name), o.name, pg_get_userbyid(d.owner), k.others))
    FROM described AS d
         JOIN (VALUES ('SCHEMA', 'SCHEMA', 'SELECT nspacl FROM pg_catalog.pg_namespace WHERE oid = %s', ''),
                      ('TYPE', 'TYPE', 'SELECT typacl FROM pg_catalog.pg_type WHERE oid = %s', ', PUBLIC'),
                      ('FUNCTION', 'FUNCTION', 'SELECT proacl FROM pg_catalog.pg_proc WHERE oid = %s', ', PUBLIC'),
                      ('PROCEDURE', 'PROCEDURE', 'SELECT proacl FROM pg_catalog.pg_proc WHERE oid = %s', ', PUBLIC'),
                      ('VIEW', 'TABLE', 'SELECT relacl FROM pg_catalog.pg_class WHERE oid = %1$s
                                         UNION ALL SELECT attacl FROM pg_catalog.pg_attribute WHERE attrelid = %1$s', ''))
              AS k(kind, word, lists, others) USING (kind)
         CROSS JOIN LATERAL (SELECT k.word || ' ' || d.identity) AS o(name)),
-- Rights on columns, of those roles that the server has.
on_columns(class, id, sql) AS (
    SELECT d.class, d.id, format('DO %L', format('BEGIN IF %s THEN GRANT %s (%I) ON %s TO %s%s; END IF; END',
               CASE g.grantee WHEN 0 THEN 'true' ELSE format('pg_catalog.to_regrole(%L) IS NOT NULL', g.grantee::regrole) END,
               g.privilege_type, a.attname, d.identity, CASE g.grantee WHEN 0 THEN 'PUBLIC' ELSE g.grantee::regrole::text END,
               CASE WHEN g.is_grantable THEN ' WITH GRANT OPTION' END))
    FROM described AS d JOIN pg_attribute AS a ON a.attrelid = d.id, aclexplode(a.attacl) AS g
    WHERE d.kind IN ('VIEW', 'MATERIALIZED VIEW')),
-- Likewise those on the whole object.
granted(class, id, sql) AS (
    SELECT d.class, d.id,
           ARRAY[format('REVOKE ALL ON %s %s FROM PUBLIC, %I', t.kind, d.identity, pg_get_userbyid(d.owner))]
           || ARRAY(SELECT CASE a.grantee WHEN 0 THEN g.sql
                                ELSE format('DO %L', format('BEGIN IF pg_catalog.to_regrole(%L) IS NOT NULL THEN %s; END IF; END',
                                                            quote_ident(pg_get_userbyid(a.grantee)), g.sql)) END
                    FROM aclexplode(d.acl) AS a
                         CROSS JOIN LATERAL (
                             SELECT format('GRANT %s ON %s %s TO %s%s', a.privilege_type, t.kind, d.identity,
                                           CASE a.grantee WHEN 0 THEN 'PUBLIC' ELSE quote_ident(pg_get_userbyid(a.grantee)) END,
                                           CASE WHEN a.is_grantable THEN ' WITH GRANT OPTION' ELSE '' END)) AS g(sql)
                    ORDER BY 1)
    FROM described AS d CROSS JOIN LATERAL (SELECT CASE WHEN d.kind IN ('VIEW', 'MATERIALIZED VIEW') THEN 'TABLE' WHEN d.kind = 'SERVER' THEN 'FOREIGN SERVER' ELSE d.kind END) AS t(kind)
    WHERE d.acl IS NOT NULL)
SELECT json_agg(json_build_array(d.class::bigint, d.id::bigint, json_build_object(
                         'name', lower(d.kind) || ' ' || d.identity,
                         'id', d.found,
                         -- Functions of triggers may be a node's own.
                         'catalog', CASE WHEN d.kind IN ('TYPE', 'COLLATION', 'VIEW', 'TEXT SEARCH CONFIGURATION', 'TEXT SEARCH DICTIONARY')
                                           OR d.kind = 'FUNCTION' AND (SELECT p.prorettype FROM pg_proc AS p WHERE p.oid = d.id) <> 'trigger'::regtype
                                         THEN d.class::bigint END,
                         -- The others are made for their owners.
                         'owner', CASE WHEN d.kind NOT IN ('SCHEMA', 'SERVER', 'OPERATOR FAMILY', 'OPERATOR CLASS') THEN pg_get_userbyid(d.owner) END,
                         'definition', d.statements,
                         'attachments', ARRAY(SELECT h.sql FROM hanging AS h WHERE d.class = 'pg_class'::regclass AND h.id = d.id ORDER BY h.step, h.sql)
                             || ARRAY(SELECT format('COMMENT ON CONSTRAINT %I ON DOMAIN %s IS %L', k.conname, d.identity, c)
                                      FROM pg_constraint AS k, obj_description(k.oid, 'pg_constraint') AS c
                                      WHERE d.kind = 'TYPE' AND k.contypid = d.id AND k.contype = 'c' AND c IS NOT NULL ORDER BY 1)
                             || ARRAY(SELECT format('COMMENT ON COLUMN %s.%I IS %L', d.identity, a.attname, c)
                                      FROM pg_type AS t JOIN pg_attribute AS a ON a.attrelid = t.typrelid, col_description(a.attrelid, a.attnum) AS c
                                      WHERE d.kind = 'TYPE' AND t.oid = d.id AND a.attnum > 0 AND c IS NOT NULL ORDER BY 1)
                             || ARRAY(SELECT format('COMMENT ON %s %s IS %L', d.kind, d.identity, c) FROM obj_description(d.id, d.class::regclass::name) AS c
                                      WHERE c IS NOT NULL AND d.kind NOT IN ('EXTENSION', 'TABLE', 'DEFAULT PRIVILEGES'))),
                         pg_get_userbyid(d.owner),
                         ARRAY(SELECT r.sql FROM reset AS r WHERE (r.class, r.id) = (d.class, d.id)) || coalesce(g.sql, '{}')
                             || ARRAY(SELECT c.sql FROM on_columns AS c WHERE (c.class, c.id) = (d.class, d.id) ORDER BY 1)))::text
FROM described AS d LEFT JOIN granted AS g USING (class, id)
