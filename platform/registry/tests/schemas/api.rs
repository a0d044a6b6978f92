use kauri_schema::Error;
use serde_json::Value;

use crate::block_on;

/// Each line has a request, and its response or its error code. In a body, `~` stands for an escaped quote.
/// A JSON pointer before the response selects a part of it.
fn check(script: &str) {
    let registry = kauri_registry::in_memory();
    let json = |text: &str| serde_json::from_str::<Value>(&text.replace('\'', "\"").replace('~', "\\\"")).unwrap();
    for line in script.trim().lines() {
        let (request, expected) = line.trim().split_once(" -> ").unwrap();
        let words = Vec::from_iter(request.splitn(3, ' '));
        let response = match block_on(registry.request(words[0], words[1], words.get(2).map(|it| json(it)).as_ref())) {
            Err(Error::Refused { code, .. }) => Value::from(code),
            response => response.unwrap(),
        };
        let (pointer, expected) =
            expected.split_once(' ').filter(|_| expected.starts_with('/')).unwrap_or(("", expected));
        assert_eq!(response.pointer(pointer), Some(&json(expected)), "{line}: {response}");
    }
}

#[test]
fn equal_schemas_share_an_id() {
    check(
        "
        POST /subjects/a%2Fb/versions {'schema':'{~type~:~int~,~doc~:~~}'} -> {'id':1}
        POST /subjects/c/versions {'schema':'{ ~type~: ~int~, ~doc~: ~~ }','references':null,'metadata':{}} -> {'id':1}
        POST /subjects/c/versions?normalize=true {'schema':'{~doc~:~~,~type~:~int~}'} -> {'id':1}
        POST /subjects/c {'schema':'{~doc~:~~,~type~:~int~}'} -> /id 1
        POST /subjects/c {'schema':'{~type~:~int~,~unit~:~cm~}'} -> 40403
        POST /subjects/p/versions {'schemaType':'PROTOBUF','schema':'message M {}'} -> {'id':2}
        POST /subjects/p/versions {'schemaType':'PROTOBUF','schema':'IgMKAU0='} -> {'id':2}
        POST /subjects/p/versions {'schemaType':'PROTOBUF','schema':'option (x) = 1; message M {}'} -> {'id':3}
        POST /subjects/p/versions {'schemaType':'PROTOBUF','schema':'message M {} option (x)=1;'} -> {'id':3}
        POST /subjects/p/versions {'schemaType':'PROTOBUF','schema':'option (x) = 2; message M {}'} -> {'id':4}
        GET /schemas/ids/1/subjects -> ['a/b','c']
        GET /subjects?offset=1&limit=1 -> ['c']
        POST /subjects/d/versions {'schema':'~int~','ruleSet':{'domainRules':[{}]}} -> 42201
        GET /subjects/c/versions/0 -> 42202
        GET /subjects/c/versions/2 -> 40402
        GET /associations/x -> 404",
    );
}

#[test]
fn a_deletion_keeps_references_and_no_id_comes_back() {
    check(
        "
        POST /subjects/a/versions {'schema':'{~type~:~fixed~,~name~:~A~,~size~:1}'} -> {'id':1}
        POST /subjects/b/versions {'schema':'[~A~]','references':[{'name':'A','subject':'a','version':2}]} -> 42201
        POST /subjects/b/versions {'schema':'[~A~]','references':[{'name':'A','subject':'a','version':-1}]} -> {'id':2}
        GET /subjects/a/versions/1/referencedby -> [2]
        DELETE /subjects/a -> 42206
        DELETE /subjects/b?permanent=true -> 40405
        DELETE /subjects/b/versions/1?permanent=true -> 40407
        DELETE /subjects/b/versions/latest -> 1
        DELETE /subjects/b/versions/1 -> 40406
        DELETE /subjects/b -> 40404
        GET /subjects/b/versions -> 40401
        GET /schemas/ids/2/schema -> ['A']
        DELETE /subjects/a -> [1]
        DELETE /subjects/a?permanent=true -> 42206
        DELETE /subjects/b?permanent=true -> [1]
        GET /schemas/ids/2 -> 40403
        GET /subjects?deleted=true -> ['a']
        POST /subjects/a/versions {'schema':'~int~'} -> {'id':3}
        GET /subjects/a/versions -> [2]",
    );
}

#[test]
fn only_an_import_chooses_ids_and_later_ones_leave_a_gap() {
    check(
        "
        GET /config/a -> 40408
        GET /config/a?defaultToGlobal=true -> {'compatibilityLevel':'BACKWARD'}
        PUT /config/a {'compatibility':'SOME'} -> 42203
        PUT /mode {'mode':'SOME'} -> 42204
        POST /subjects/a/versions {'schema':'~int~','id':7} -> 42205
        PUT /mode {'mode':'IMPORT'} -> {'mode':'IMPORT'}
        POST /subjects/a/versions {'schema':'~int~','id':7,'version':3} -> {'id':7}
        POST /subjects/a/versions {'schema':'~int~','id':7,'version':3} -> {'id':7}
        POST /subjects/b/versions {'schema':'~long~','id':7} -> 42205
        POST /subjects/a/versions {'schema':'~long~','id':8,'version':3} -> 42205
        PUT /mode {'mode':'READONLY'} -> {'mode':'READONLY'}
        POST /subjects/a/versions {'schema':'~int~'} -> {'id':7}
        POST /subjects/a/versions {'schema':'~long~'} -> 42205
        DELETE /subjects/a -> 42205
        PUT /mode/a {'mode':'READWRITE'} -> {'mode':'READWRITE'}
        POST /subjects/a/versions {'schema':'~long~'} -> {'id':1313760}
        POST /subjects/a/versions {'schema':'~double~'} -> {'id':1313761}",
    );
}

/// As after an upgrade from 0.1.0, which took each spelling for a schema of its own.
#[test]
fn each_producer_keeps_its_id_where_a_subject_has_equal_versions() {
    check(
        "
        PUT /mode {'mode':'IMPORT'} -> /mode 'IMPORT'
        POST /subjects/a/versions {'schema':'{~type~:~fixed~,~name~:~n.A~,~size~:1}','id':9} -> {'id':9}
        POST /subjects/a/versions {'schema':'{~name~:~n.A~,~type~:~fixed~,~size~:1}','id':4} -> {'id':4}
        DELETE /mode -> /mode 'IMPORT'
        POST /subjects/a/versions {'schema':'{~type~: ~fixed~, ~name~: ~n.A~, ~size~: 1}'} -> {'id':9}
        POST /subjects/a/versions {'schema':'{~name~:~n.A~,~type~:~fixed~,~size~:1}'} -> {'id':4}
        POST /subjects/a/versions {'schema':'{~type~:~fixed~,~namespace~:~n~,~name~:~A~,~size~:1}'} -> {'id':9}
        POST /subjects/a {'schema':'{~size~:1,~type~:~fixed~,~name~:~n.A~}'} -> /id 4
        GET /subjects/a/versions -> [1,2]",
    );
}

#[test]
fn an_import_takes_what_a_new_schema_may_not_be_and_its_producers_find_it() {
    let misfit = "'schema':'{~type~:~record~,~name~:~R~,~fields~:[{~name~:~a~,~type~:~int~,~default~:null}]}'";
    check(&format!(
        "
        POST /subjects/a/versions {{{misfit}}} -> 42201
        PUT /mode {{'mode':'IMPORT'}} -> /mode 'IMPORT'
        POST /subjects/a/versions {{{misfit},'id':1}} -> /id 1
        POST /subjects/b/versions {{'schemaType':'PROTOBUF','schema':'from the future','id':2}} -> /id 2
        POST /subjects/c/versions {{'schema':'[~A~]','references':[{{'name':'A','subject':'gone','version':1}}],'id':3}} -> /id 3
        DELETE /mode -> /mode 'IMPORT'
        POST /subjects/a/versions {{{misfit}}} -> /id 1
        POST /compatibility/subjects/a/versions {{{misfit}}} -> /is_compatible true
        POST /subjects/b {{'schemaType':'PROTOBUF','schema':'from the future'}} -> /id 2
        POST /subjects/b/versions {{'schemaType':'PROTOBUF','schema':'message M {{}}'}} -> 40901
        POST /subjects/d/versions {{'schemaType':'PROTOBUF','schema':'from the future'}} -> 42201
        GET /schemas/ids/2?fetchMaxId=true -> /maxId 3
        GET /schemas/ids/3?format=resolved -> 42205"
    ));
}

#[test]
fn metadata_and_guids_are_returned_and_a_serializer_needs_neither() {
    check(
        "
        POST /subjects/a/versions {'schema':'~int~','metadata':{'properties':{'owner':'x','v':'1'},'tags':null}} -> {'id':1}
        POST /subjects/a/versions {'schema':'~int~'} -> {'id':1}
        POST /subjects/b/versions {'schema':'~int~'} -> {'id':2}
        POST /subjects/a/versions {'schema':'~long~'} -> {'id':3}
        GET /schemas/ids/3 -> /metadata {'properties':{'owner':'x','v':'1'}}
        POST /subjects/a/versions {'metadata':{'properties':{'owner':'x','v':'2'}}} -> {'id':4}
        GET /subjects/a/metadata?key=v&value=1&key=owner&value=x -> /id 3
        GET /subjects/a/metadata?key=v&value=3 -> 40403
        PUT /mode?force=true {'mode':'IMPORT'} -> /mode 'IMPORT'
        POST /subjects/c/versions {'schema':'~bytes~','id':7,'guid':'0f8fad5b-d9cb-469f-a165-70867728950e'} -> {'id':7}
        POST /subjects/d/versions {'schema':'~float~','id':8,'guid':'0f8fad5b-d9cb-469f-a165-70867728950e'} -> 42205
        GET /schemas/guids/0f8fad5b-d9cb-469f-a165-70867728950e -> /schema '~bytes~'
        GET /schemas/guids/0f8fad5b-d9cb-469f-a165-70867728950f -> 40403
        GET /contexts -> ['.']
        GET /subjects/:.:c/versions -> [1]
        POST /subjects/:.dev:c/versions {'schema':'~int~','id':2} -> 42208
        PUT /config {'compatibility':'FULL','validateFields':true} -> 42201",
    );
}
