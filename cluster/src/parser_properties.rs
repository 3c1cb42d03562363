//! Properties of the parsers that read users' text, under a fixed seed.

use proptest::prelude::*;
use proptest::sample::select;
use proptest::test_runner::RngSeed;

use crate::sharding::{StorageParameter, separate_options};
use crate::{assigns_field, conninfo, lets_rows_pass, minds_its_row_only, names_used};

const BODY: &[&str] = &[
    "NEW", "OLD", "k", ".", "..", ":=", ";", " ", "\n", "(", ")", ",", "INTO ", "RETURN ", "THEN ",
    "'", "E'", "\\", "\"", "U&", "$$", "$é$", "--", "/*", "*/", "é", "1",
];
const OPTIONS: &[&str] =
    &["distributed_by", "colocate_with", "partition_by", "partition_bounds", "replicas"];

/// Pieces of PL/pgSQL in any order.
fn body() -> impl Strategy<Value = String> {
    prop::collection::vec(select(BODY), 0..24).prop_map(|pieces| pieces.concat())
}

fn option(name: &str, value: &str) -> StorageParameter {
    StorageParameter { namespace: None, name: name.to_owned(), value: Some(value.to_owned()) }
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn a_quoted_value_of_a_connection_string_is_read_back(value in "[a= '\\\\é\t%&]{0,12}") {
        let list = format!("password={} port=1 sslcrl=x", conninfo::quoted(&value));
        let (rest, taken) = conninfo::take_out(&list, &["sslcrl"]).unwrap();
        prop_assert_eq!(conninfo::value(&rest, "password"), Ok(Some(value)));
        prop_assert_eq!(taken, [("sslcrl".to_owned(), "x".to_owned())]);
    }

    #[test]
    fn a_keyword_is_taken_out_of_any_connection_string(text in "(postgres://h\\?)?(a=|b=|[= '\\\\é%&4]){0,12}") {
        if let Ok((rest, _)) = conninfo::take_out(&text, &["a"]) {
            prop_assert_eq!(conninfo::take_out(&rest, &["a"]).map(|it| it.1), Ok(Vec::new()));
        }
    }

    #[test]
    fn no_later_text_hides_a_statement_of_a_function(rest in body()) {
        let source = format!("BEGIN DELETE FROM t; NEW.k := 1; RETURN NULL; {rest}");
        prop_assert!(!minds_its_row_only(&source, |_, _| true) && !lets_rows_pass(&source));
        prop_assert!(assigns_field(&source, "k"));
        prop_assert!(names_used(&source).is_none_or(|names| names.contains(&"t".to_owned())));
    }

    #[test]
    fn a_comment_in_front_of_a_function_changes_nothing(source in body()) {
        let read = |it: &str| (minds_its_row_only(it, |_, _| false), lets_rows_pass(it), assigns_field(it, "k"), names_used(it));
        prop_assert_eq!(read(&format!("/* DELETE ' */ {source}")), read(&source));
    }

    #[test]
    fn any_value_of_an_option_leaves_storage_parameters_alone(name in select(OPTIONS), value in "[{}(),.'\" a1é\\\\]{0,12}") {
        let usual = [option("distributed_by", "k"), option("partition_by", "d"), option("fillfactor", "70")];
        let options = usual.into_iter().filter(|it| it.name != name).chain([option(name, &value)]);
        if let Ok(requested) = separate_options(options) {
            prop_assert_eq!(requested.storage, [option("fillfactor", "70")]);
        }
    }
}
