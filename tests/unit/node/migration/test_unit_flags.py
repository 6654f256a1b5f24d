from node.migration.units import lictor_units


def test_overrides_replace_each_other_and_keep_the_rest_of_the_file(tmp_path, monkeypatch):
    file = tmp_path / "default"
    original = 'OTHER=1\nAGENT_OPTIONS="-config-dir /etc/lictor/agent.d"\n'
    file.write_text(original)
    monkeypatch.setattr(lictor_units, "DEFAULTS_FILE", file)
    lictor_units.override_settings({"node.https_port": 8501, "node.https_names": ["a", "*.b"]})
    lictor_units.override_settings({"node.https_port": 9443})
    assert r"""agent.d '-set=node.https_names=[\"a\", \"*.b\"]' -set=node.https_port=9443""" in file.read_text()
    lictor_units.override_settings({"node.https_port": None, "node.https_names": None})
    assert file.read_text() == original


def test_the_steps_of_a_migration_keep_only_the_operators_settings(tmp_path, monkeypatch):
    defaults = tmp_path / "lictor"
    monkeypatch.setattr(lictor_units, "DEFAULTS_FILE", defaults)
    defaults.write_text('AGENT_OPTIONS="-set=node.external_checks=off"\n')
    for _ in range(2):
        lictor_units.set_agent_flags(("-config-file", "beside.json", "-set=node.https_key_file=key"))
    assert 'beside.json -set=node.https_key_file=key -set=node.external_checks=off"' in defaults.read_text()
    lictor_units.set_agent_flags(("-config-dir", "agent.d"))
    assert defaults.read_text() == 'AGENT_OPTIONS="-config-dir agent.d -set=node.external_checks=off"\n'
