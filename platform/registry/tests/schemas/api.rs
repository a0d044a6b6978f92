use kauri_schema::Error;
use serde_json::Value;

use crate::block_on;

/// Each line has a request, and its response or its error code. In a body, `~` stands for an escaped quote.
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
        assert_eq!(response, json(expected), "{line}");
    }
}

#[test]
fn equal_schemas_share_an_id() {
    check(
        "
        POST /subjects/a%2Fb/versions {'schema':'{~type~:~int~,~doc~:~~}'} -> {'id':1}
        POST /subjects/c/versions {'schema':'{ ~type~: ~int~, ~doc~: ~~ }','references':null,'metadata':{}} -> {'id':1}
        POST /subjects/c/versions?normalize=true {'schema':'{~doc~:~~,~type~:~int~}'} -> {'id':1}
        POST /subjects/c {'schema':'{~doc~:~~,~type~:~int~}'} -> 40403
        POST /subjects/p/versions {'schemaType':'PROTOBUF','schema':'message M {}'} -> {'id':2}
        POST /subjects/p/versions {'schemaType':'PROTOBUF','schema':'IgMKAU0='} -> {'id':2}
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
        POST /subjects/a/versions {'schema':'~long~'} -> {'id':1921931}
        POST /subjects/a/versions {'schema':'~double~'} -> {'id':1921932}",
    );
}
