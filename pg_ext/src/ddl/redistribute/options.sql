-- The names, owners and options of the tables $1, of their indexes and of their identity sequences, and which columns
-- own sequences. These can be altered without a lock that keeps writers out, and the new tables would lack the change.
-- The text is the same on every node.
SELECT coalesce(string_agg(line, ';' ORDER BY line COLLATE "C"), '')
       || ARRAY(SELECT ((SELECT relname FROM pg_class WHERE oid = attrelid), attname)::text COLLATE "C"
                FROM pg_depend JOIN pg_sequence ON seqrelid = objid JOIN pg_attribute ON (attrelid, attnum) = (refobjid, refobjsubid)
                WHERE classid = 'pg_class'::regclass AND refclassid = classid AND refobjid = ANY ($1) ORDER BY 1)::text
FROM pg_class AS c LEFT JOIN pg_sequence AS s ON s.seqrelid = c.oid,
     concat_ws(' ', c.relname, c.relowner::regrole, c.relpersistence, c.reloptions,
               s.seqtypid, s.seqstart, s.seqincrement, s.seqmin, s.seqmax, s.seqcycle) AS line
WHERE c.oid IN (SELECT unnest($1)
                UNION ALL SELECT indexrelid FROM pg_index WHERE indrelid = ANY ($1)
                UNION ALL SELECT objid FROM pg_depend JOIN pg_sequence ON seqrelid = objid
                          WHERE classid = 'pg_class'::regclass AND refclassid = classid AND refobjid = ANY ($1) AND deptype = 'i')
