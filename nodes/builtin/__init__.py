"""The built-in models, which a recipe describes and whose workers compute in OpenCL kernels.

The kernels themselves are in `paramserver_kernels`. PyTorch and JAX scripts are trained by
`nodes.frameworks`, and the code that both share is in `nodes.run`.

- `recipe` defines the configuration of a training run. Start reading there, and then at `driver`.
- `data` reads and preprocesses datasets.
- `models` builds a graph of layers, runs its forward and backward passes, and writes model files.
- `learning` computes gradients, local steps and evaluations on a worker's device.
- `driver` submits a recipe as a run, and `api` has the Python functions that do so, such as `train`.
- `solvers` has the full-batch methods, such as L-BFGS.
- `inference` predicts with a trained model, evaluates it, and serves it over HTTP.
- `search` runs hyperparameter searches.
- `interop` connects the built-in models to Keras, ONNX and Spark.
"""

from typing import TYPE_CHECKING

from paramserver.base.exports import lazy_exports

if TYPE_CHECKING:
    from nodes.builtin.data.analysis.dataset import analyze_dataset
    from nodes.builtin.data.analysis.tabular import analyze_tabular
    from nodes.builtin.data.analysis.text import ASCII_BLOCKS, BLOCKS, format_analysis
    from nodes.builtin.data.config import TABULAR_FORMATS, parse_labels
    from nodes.builtin.data.dataset import Dataset
    from nodes.builtin.data.remote.mirror import local_path, local_sources
    from nodes.builtin.data.schema import Schema
    from nodes.builtin.data.sources import load_dataset, resolve_paths
    from nodes.builtin.data.tabular.model_inputs import load_pipeline
    from nodes.builtin.driver.resume import (
        match_recipe,
        recipe_of,
        save_recipe_model,
        stored_recipe,
        without_operators_rate,
    )
    from nodes.builtin.driver.session import TrainingSession
    from nodes.builtin.inference.evaluation import evaluate_model, open_forward
    from nodes.builtin.inference.generation import generate
    from nodes.builtin.inference.inputs import open_inputs
    from nodes.builtin.inference.metrics_text import (
        describe_baseline,
        format_report,
        format_test_summary,
        format_warnings,
    )
    from nodes.builtin.inference.serving.predictor import Predictor
    from nodes.builtin.inference.serving.service import PredictionService
    from nodes.builtin.inference.trained import TrainedModel, load
    from nodes.builtin.interop.library import export_onnx, import_keras
    from nodes.builtin.learning.backend import RecipeBackend
    from nodes.builtin.models.file import MODEL_FILE, read_pretrained
    from nodes.builtin.models.model import Model
    from nodes.builtin.models.pretraining.plan import Pretraining
    from nodes.builtin.models.summary import summarize
    from nodes.builtin.recipe.config import Recipe
    from nodes.builtin.recipe.loading import (
        SUFFIXES,
        bundled_recipe_text,
        bundled_recipes,
        is_data_path,
        load_recipe,
        recipe_name,
    )
    from nodes.builtin.search.journal import JOURNAL_FILE
    from nodes.builtin.search.report import SearchResult, format_score, format_table
    from nodes.builtin.search.session import SearchSession, record_error
    from nodes.builtin.search.space import format_point, parse_options, parse_space
else:
    __getattr__ = lazy_exports(__name__)
