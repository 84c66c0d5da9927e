# The tree against docs/design/architecture.md, and the manual against the tree.
find_package(Python3 3.11 REQUIRED COMPONENTS Interpreter)

function(python_test name)
  add_test(NAME architecture.${name} COMMAND ${Python3_EXECUTABLE} -B ${ARGN})
  set_tests_properties(architecture.${name} PROPERTIES LABELS cpu TIMEOUT 120)
endfunction()

python_test(tree ${CMAKE_CURRENT_SOURCE_DIR}/architecture.py ${PROJECT_SOURCE_DIR})
python_test(self_test ${CMAKE_CURRENT_SOURCE_DIR}/architecture_test.py ${PROJECT_SOURCE_DIR})
python_test(links ${CMAKE_CURRENT_SOURCE_DIR}/links.py ${PROJECT_SOURCE_DIR})
tersum_everyday(architecture.tree)
tersum_long(architecture.self_test)  # It tests the test.
if(TARGET tersum-info)
  python_test(readme ${CMAKE_CURRENT_SOURCE_DIR}/readme.py ${PROJECT_SOURCE_DIR} $<TARGET_FILE:tersum-info>)
endif()
