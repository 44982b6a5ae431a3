"""Tests the README's task, and that the recipes for tasks are the document pipeline's own code."""

from attrs import evolve

from tests.docs.pages import ROOT, read

PIPELINE = ROOT / "examples" / "integrations" / "document_pipeline" / "tasks.py"


def test_each_recipe_is_a_function_of_the_pipeline_with_under_20_lines():
    page = read("docs/guide/applications/tasks.md")
    section = page.text.partition("\n## Recipes\n")[2].partition("\n## ")[0]
    recipes = list(evolve(page, text=section).blocks("python"))

    assert 2 == len(recipes)
    for recipe in recipes:
        assert f"\n\n\n{recipe}\n\n" in PIPELINE.read_text()
        assert len(recipe.splitlines()) < 20


def test_the_task_in_the_readme_runs(rocketmq_worker, capsys):
    [program], names = read("README.md").blocks("python"), {}
    exec(program, names)
    with rocketmq_worker(names["app"]) as worker:
        names["bill"].enqueue(names["Order"]("o-1", 1999))
        worker.wait_idle()
    assert "billing 1999 cents for order o-1" in capsys.readouterr().out
