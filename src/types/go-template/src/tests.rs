//! Tests of template parsing and rendering.
use super::*;
use serde_json::json;

fn render_text(text: &str, root: &Value) -> Result<String, String> {
    let custom = |name: &str, args: &[Value]| {
        (name == "twice").then(|| Ok(json!(format_go_value(&args[0]).repeat(2))))
    };
    let template = Template::parse(text, &["twice"]).map_err(|error| error.to_string())?;
    let data = RenderContext {
        root,
        missing_text: "<no value>",
        strict: true,
        call: &custom,
    };
    template.render(&data).map_err(|error| error.to_string())
}

fn service() -> Value {
    json!({
        "Name": "web", "Replicas": 3, "Labels": { "tier": "front", "zone": "b" }, "Ports": ["80", "443"],
        "Update": { "State": "paused" }, "None": null, "Flat": "a=1,b=2",
    })
}

#[test]
fn common_templates_render_like_go() {
    for (text, expected) in [
        ("plain }} text { {", "plain }} text { {"),
        ("{{.Name}} has {{ .Replicas }}", "web has 3"),
        ("{{.Update.State}}{{.Update.Nothing}}", "paused<no value>"),
        (
            "{{json .Update}} {{.Update}} {{.Ports}}",
            r#"{"State":"paused"} map[State:paused] [80 443]"#,
        ),
        (
            r#"{{join .Ports ", "}} {{.Name | upper | printf "%-5s|"}}"#,
            "80, 443 WEB  |",
        ),
        (
            r#"{{range .Ports}}<{{.}}>{{end}}{{range $i, $p := .Ports}}{{$i}}={{$p}} {{end}}"#,
            "<80><443>0=80 1=443 ",
        ),
        (
            r#"{{range $k, $v := .Labels}}{{$k}}:{{$v}} {{$.Name}};{{end}}"#,
            "tier:front web;zone:b web;",
        ),
        (
            r#"{{range .None}}x{{else}}none{{end}}{{with .Update}}{{.State}}{{end}}"#,
            "nonepaused",
        ),
        (
            r#"{{if eq .Name "db" "web"}}a{{else if .Missing}}b{{else}}c{{end}}"#,
            "a",
        ),
        (
            r#"{{if and .Name (gt .Replicas 2) (not .None)}}yes{{end}}"#,
            "yes",
        ),
        (r#"{{if .Missing}}x{{else}}none{{end}}"#, "none"),
        (
            r#"{{index .Labels "tier"}}{{index .Labels "none"}}{{index .Ports 1}}"#,
            "front443",
        ),
        (
            "{{$n := len .Ports}}{{if true}}{{$n := 9}}{{end}}{{$n}}{{$n = 5}}{{$n}}",
            "25",
        ),
        (
            "a  {{- /* said */ -}}  b {{- .Name -}} \n c",
            "ab webc".replace("b w", "bw").as_str(),
        ),
        (r#"{{"{{"}}{{`}}`}}{{"a\"b\\"}}"#, r#"{{}}a"b\"#),
        (
            r#"{{(index .Ports 0)}}{{printf "%03d%%" .Replicas}}{{print "a" 1}}"#,
            "80003%a 1",
        ),
        (
            r#"{{slice .Name 1}} {{slice .Name 0 2}} {{slice .Ports 1}} {{printf "%3.2s" .Name}}"#,
            "eb we [443]  we",
        ),
        (
            r#"{{title .Name}}{{pad .Name 1 2}}|{{truncate .Name 2}}{{split "a-b" "-"}}"#,
            "Web web  |we[a b]",
        ),
        (
            r#"{{twice .Name}}{{.Name | twice}}{{.Label "tier"}}"#,
            "webwebwebwebfront",
        ),
    ] {
        assert_eq!(
            render_text(text, &service()).as_deref(),
            Ok(expected),
            "{text}"
        );
    }
    let row = json!({ "Labels": "a=1,b=2" });
    let text = r#"{{.Label "b"}}{{.Label "c"}}{{$.Label "a"}}{{$row := .}}{{$row.Label "b"}}"#;
    assert_eq!(render_text(text, &row).as_deref(), Ok("212"));
}

#[test]
fn invalid_template_reports_specific_error() {
    for (text, expected) in [
        ("{{.Nmae}}", "there is no field Nmae (available fields: "),
        ("{{", "unclosed template action"),
        ("{{}}", "empty"),
        ("{{.Name", "unclosed template action"),
        ("{{\"x}}", "unclosed template action"),
        ("{{if .Name}}x", "has no {{end}}"),
        ("{{if .Name}}x{{else}}y{{else}}z{{end}}", "has no {{end}}"),
        ("{{end}}", "without an open block"),
        ("{{else}}", "without an if"),
        ("{{frobnicate .Name}}", "there is no function frobnicate"),
        ("{{index.Labels \"x\"}}", "unexpected"),
        ("{{template \"x\"}}", "not supported"),
        ("{{(.Name}}", "unmatched ("),
        ("{{.Name)}}", "unmatched )"),
        ("{{.Name .Replicas}}", "only a function takes arguments"),
        ("{{.Name | .Replicas}}", "expected a function after |"),
        ("{{.Name | 5}}", "expected a function after |"),
        ("{{upper 5}}", "upper: cannot be called with a number"),
        ("{{eq .Name 5}}", "cannot compare a string with a number"),
        ("{{.Name.First}}", "cannot read field .First of a string"),
        ("{{range .Name}}{{end}}", "cannot range over a string"),
        ("{{$x}}", "there is no variable $x"),
        ("{{$x = 1}}", "there is no variable $x"),
        ("{{index .Ports 9}}", "no entry 9"),
        ("{{printf \"%d\" .Name}}", "%d cannot format a string"),
        ("{{printf \"%99999d\" 1}}", "more than the 1000 allowed"),
    ] {
        let error = render_text(text, &service()).expect_err(text);
        assert!(error.contains(expected), "{text}: {error}");
    }
    let deep = "{{if .Name}}".repeat(40);
    assert!(
        render_text(&deep, &service())
            .unwrap_err()
            .contains("32 blocks")
    );
    let brackets = format!("{{{{{}}}}}", "(".repeat(50));
    assert!(
        render_text(&brackets, &service())
            .unwrap_err()
            .contains("32 parentheses")
    );
}

#[test]
fn rendering_stops_at_step_and_size_limits() {
    let long: Value = (0..1_000).collect();
    let root = json!({ "L": long, "Text": "x".repeat(10_000) });
    let loops = "{{range $.L}}{{range $.L}}{{range $.L}}{{end}}{{end}}{{end}}";
    assert!(render_text(loops, &root).unwrap_err().contains("steps"));
    let grows = "{{range $.L}}{{range $.L}}{{$.Text}}{{end}}{{end}}";
    assert!(render_text(grows, &root).unwrap_err().contains("bytes"));
    let doubles = format!(
        "{{{{$.Text{}}}}}",
        " | printf \"%s%s\" $.Text | json".repeat(60)
    );
    let data = RenderContext {
        root: &root,
        missing_text: "",
        strict: false,
        call: &|_, _| None,
    };
    let template = Template::parse(&doubles, &[])
        .unwrap()
        .with_max_steps(10_000);
    assert_eq!(
        template.render(&data),
        Err(RenderError::TooManySteps(10_000))
    );
}

#[test]
fn check_all_branches_finds_errors_in_untaken_branches() {
    let no_functions = |_: &str, _: &[Value]| None;
    let root = service();
    let check = |text: &str| {
        let data = RenderContext {
            root: &root,
            missing_text: "",
            strict: false,
            call: &no_functions,
        };
        Template::parse(text, &[])
            .unwrap()
            .check_all_branches(&data)
    };
    assert_eq!(check("{{if .Name}}a{{else}}{{.Replicas}}{{end}}"), Ok(()));
    assert!(check("{{if .Name}}a{{else}}{{upper .Replicas}}{{end}}").is_err());
    assert!(check("{{if .None}}{{eq .Name 1}}{{end}}").is_err());
}

#[test]
fn header_replaces_fields_with_titles() {
    let template = Template::parse("{{.ID}}\t{{upper .Name}}: {{.Spec.Mode}}", &[]).unwrap();
    assert_eq!(
        template.render_header(|name| name.to_uppercase()),
        "ID\tNAME: MODE"
    );
    assert_eq!(template.printed_fields(), ["ID", "Name", "Mode"]);
}

proptest::proptest! {
    #[test]
    fn arbitrary_template_never_panics(text in "([{}\"\\\\`.$|()=:,a-zé -]|\\{\\{|\\}\\}|if |range |end|else|with |\\.Name|index |-){0,40}") {
        let _ = render_text(&text, &service());
    }
}
