//! The messages, enums and calls of all `.proto` files.

use prost::Message;
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{DescriptorProto, EnumDescriptorProto, FileDescriptorProto, FileDescriptorSet};

use super::{Facts, assert_kept, broken};

const FILE: &str = "protos.txt";

fn files() -> Vec<FileDescriptorProto> {
    let sets = minfs_proto::DESCRIPTORS.map(|set| FileDescriptorSet::decode(set).unwrap());
    sets.into_iter().flat_map(|set| set.file).collect()
}

fn describe(files: &[FileDescriptorProto]) -> Facts {
    let mut facts = Facts::new();
    for file in files {
        describe_types(&mut facts, file.package(), &file.message_type, &file.enum_type);
        for service in &file.service {
            for call in &service.method {
                let stream = |is_stream| if is_stream { "stream " } else { "" };
                facts.insert(format!(
                    "{}.{}.{}: rpc ({}{}) returns ({}{})",
                    file.package(),
                    service.name(),
                    call.name(),
                    stream(call.client_streaming()),
                    call.input_type(),
                    stream(call.server_streaming()),
                    call.output_type(),
                ));
            }
        }
    }
    facts
}

fn describe_types(
    facts: &mut Facts,
    outer: &str,
    messages: &[DescriptorProto],
    enums: &[EnumDescriptorProto],
) {
    for declared in enums {
        for value in &declared.value {
            facts.insert(format!(
                "{outer}.{}.{} = {}",
                declared.name(),
                value.name(),
                value.number()
            ));
        }
    }
    for message in messages {
        let name = format!("{outer}.{}", message.name());
        for field in &message.field {
            let label = match field.oneof_index {
                _ if field.label() == Label::Repeated => "repeated ".to_owned(),
                _ if field.proto3_optional() => "optional ".to_owned(),
                Some(index) => format!("oneof {} ", message.oneof_decl[index as usize].name()),
                None => String::new(),
            };
            let kind = format!("{:?}", field.r#type()).to_lowercase();
            let field_name = field.name();
            let number = field.number();
            let type_name = field.type_name();
            let fact = format!("{name}.{field_name} = {number}: {label}{kind} {type_name}");
            facts.insert(fact.trim_end().to_owned());
        }
        describe_types(facts, &name, &message.nested_type, &message.enum_type);
        facts.insert(format!("{name}: message"));
    }
}

#[test]
fn fields_values_and_calls_of_the_release_keep_their_names_numbers_and_types() {
    assert_kept(FILE, &describe(&files()));
}

#[test]
fn a_planted_removal_or_change_fails_and_an_addition_passes() {
    let with = |change: fn(&mut FileDescriptorProto)| {
        let mut files = files();
        change(
            files
                .iter_mut()
                .find(|file| file.name() == "minfs.proto")
                .unwrap(),
        );
        broken(FILE, &describe(&files))
    };
    fn target(file: &mut FileDescriptorProto) -> &mut Vec<prost_types::FieldDescriptorProto> {
        &mut file
            .message_type
            .iter_mut()
            .find(|message| message.name() == "Target")
            .unwrap()
            .field
    }
    assert_eq!(with(|file| target(file).push(Default::default())), [""; 0]);
    for broken in [
        with(|file| drop(target(file).remove(1))),
        with(|file| target(file)[1].name = Some("planted".to_owned())),
        with(|file| target(file)[1].number = Some(99)),
        with(|file| target(file)[1].set_type(Type::Bytes)),
        with(|file| target(file)[1].set_label(Label::Repeated)),
    ] {
        assert_eq!(broken, ["minfs.v1.Target.path = 2: string"]);
    }
    assert_eq!(with(|file| drop(file.enum_type[0].value.remove(0))).len(), 1);
    assert_eq!(with(|file| drop(file.service[0].method.remove(0))).len(), 1);
}
