"""Estimators that train built-in models for scikit-learn's pipelines, searches and cross-validation.

This module needs the optional dependencies in ``paramserver[sklearn]``.
"""

from paramserver.base import check_nodes_package, import_optional

check_nodes_package()
import_optional("sklearn", "paramserver.sklearn", "sklearn")

from nodes.builtin.interop.sklearn import Classifier, Regressor  # noqa: E402

__all__ = ["Classifier", "Regressor"]
